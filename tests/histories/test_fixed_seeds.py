"""Two consumers apply each event once and in its key's order, whatever fails.

``python -m tests.histories`` runs new seeds.
"""

import os

import pytest

from cdc.local import NEWEST_RABBITMQ
from tests.histories.brokers import BROKERS
from tests.histories.history import DRIVERS, Consumer, History
from tests.histories.runner import play

pytestmark = [pytest.mark.postgres, pytest.mark.faults, pytest.mark.timeout(900)]

VERSIONS = {"kafka": os.environ.get("WALFERRY_TEST_KAFKA_VERSION", "")}
SHORT = History(
    seed=1,
    consumers=(Consumer("psycopg", 1), Consumer("asyncpg", 20)),
    faults=("kill", "rolling_update", "database_outage"),
)
SEEDS = (6, 8)
EARLIER = "0.7.0-2ff2722"


def case(name, history, *, is_slow=True, version=""):
    marks = [getattr(pytest.mark, "aws" if name == "sqs" else name)]
    return pytest.param(
        *(name, version or VERSIONS.get(name, ""), history),
        marks=marks + [pytest.mark.slow] * is_slow,
        id=f"{name}{version}-{history.seed}",
    )


@pytest.mark.parametrize(
    ("name", "version", "history"),
    [
        *(case(name, SHORT, is_slow=False) for name in BROKERS),
        *(case(name, History.draw(seed)) for name in BROKERS for seed in SEEDS),
        case("rabbitmq", History.draw(4), version=NEWEST_RABBITMQ),
    ],
)
async def test_each_event_has_its_effect_once_and_in_order(
    name, version, history, tmp_path
):
    async with BROKERS[name](version) as broker:
        applied = await play(history, broker, tmp_path)

    assert len(applied) > 1, "no process has taken over from another"


def test_seeds_include_every_driver_with_and_without_batches():
    histories = [SHORT, *map(History.draw, SEEDS)]

    assert {
        (one.driver, one.batch_size > 1)
        for history in histories
        for one in history.consumers
    } == {(driver, has_batches) for driver in DRIVERS for has_batches in (False, True)}


@pytest.mark.slow
@pytest.mark.kafka
@pytest.mark.parametrize("attempts", [1000, 2], ids=["retrying", "parked"])
async def test_kafka_consumer_of_an_earlier_release_works_beside_a_new_one(
    attempts, tmp_path
):
    history = History(
        seed=attempts,
        consumers=(Consumer("psycopg", 20, EARLIER), Consumer("asyncpg", 20)),
        faults=("take_turns", "dependency_outage", "kill", "rolling_update"),
        attempts=attempts,
    )

    async with BROKERS["kafka"](VERSIONS["kafka"]) as broker:
        applied = await play(history, broker, tmp_path)

    assert {name.split("-")[1] for name in applied} == {"0", "1"}
