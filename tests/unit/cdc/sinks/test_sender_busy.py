"""A sender whose destination says "not now", or is being deployed."""

import asyncio
import random
import string
from types import SimpleNamespace

import pytest
from structlog.testing import capture_logs

from cdc.errors import RecordRefused, SinkUnavailable, SinkUncertain
from cdc.sinks import Busy
from cdc.sinks.failures import Declined, RateLimited
from cdc.sinks.http.response import error_of
from cdc.sinks.sender.rejection_rules import LASTING_S
from tests.unit.cdc.parking.shop import at
from tests.unit.cdc.sinks.test_sender import (
    Gateway,
    confirmed,
    failing,
    play,
    shop_with,
)
from tests.waiting import eventually

pytestmark = pytest.mark.usefixtures("virtual_time", "seeded_jitter")


@pytest.fixture
def seeded_jitter():
    state = random.getstate()
    random.seed(0)
    yield
    random.setstate(state)


def now():
    return asyncio.get_running_loop().time()


def limited(per_s, work_s):
    """Return a route that, like nginx, allows no burst and refuses at once."""
    free_at = 0

    async def route(_event):
        nonlocal free_at
        await asyncio.sleep(0.001)
        if now() < free_at:
            raise Busy("503")
        free_at = now() + 1 / per_s
        await asyncio.sleep(work_s)

    return route


def failing_if(condition, error):
    async def route(event):
        if condition(int(event.event_id)):
            raise error
        await asyncio.sleep(0.02)

    return route


@pytest.mark.parametrize(
    ("per_s", "keys", "work_s"),
    [
        (10, 1, 0.003),
        (10, 5, 0.003),
        (10, 8, 0.1),
        (10, 200, 0.003),
        (10, 200, 0.5),
        (2, 200, 0.02),
    ],
)
async def test_rate_follows_a_limiter_and_recovers_without_it(per_s, keys, work_s):
    async with Gateway(order=limited(per_s, work_s)) as sink:
        sink.max_attempts, began = 1, now()
        sent = [await sink.emit("order", key=b"%d" % (n % keys)) for n in range(200)]
        await asyncio.sleep(1)
        for delivery in sent:
            assert not sink.is_stalled
            await delivery

        assert 200 / (now() - began) > 0.5 * per_s

        sink.routes.clear()
        began = now()
        await (await sink.emit("order", 500))
        assert now() - began < 6


@pytest.mark.parametrize(
    "error", [Busy("503"), Busy("503", 15), SinkUnavailable("no connection")]
)
async def test_waiting_tenant_is_not_rejected_and_delays_no_other(error):
    route = failing_if(lambda n: n < 200 and n % 4 == 0, error)
    async with Gateway(order=route) as sink:
        sink.max_attempts = 1
        backlog = await sink.emit("order", 200)
        for _ in range(100):
            await asyncio.sleep(1)
            assert await sink.latency("order") < 0.1

        assert len(sink.arrived) == 250
        assert sink.troubles
        sink.routes.clear()
        await backlog
        assert not sink.troubles


@pytest.mark.parametrize(("events", "requests"), [(1, 1), (1000, 10)])
async def test_key_waits_as_asked_and_the_topic_if_many_are_asked(events, requests):
    async with Gateway(order=failing(Busy("429", 60))) as sink:
        backlog = await sink.emit("order", events)
        await asyncio.sleep(1)
        sink.routes.clear()
        await asyncio.sleep(58)

        assert not sink.arrived
        assert requests <= sink.attempts.total() <= requests + sink.concurrency
        await asyncio.wait_for(backlog, 10)


async def test_burst_of_a_waiting_tenant_pauses_the_others_only_once():
    async with Gateway(order=failing_if(lambda n: n < 60, Busy("503", 30))) as sink:
        backlog = await sink.emit("order", 100)
        await asyncio.sleep(45)

        assert len(sink.arrived) == 40
        sink.routes.clear()
        await backlog


async def test_valid_event_among_hundreds_of_waiting_ones_is_found_in_a_silent_topic():
    async with Gateway(order=failing_if(lambda n: n != 77, Busy("503"))) as sink:
        await sink.emit("order", 250)
        await asyncio.sleep(400)

        assert [*sink.arrived] == ["77"]


async def test_rolling_deploy_rejects_nothing():
    chance = random.Random(1)  # noqa: S311
    route = failing_if(lambda _: chance.random() < 0.5, Declined("422"))
    async with Gateway(order=route) as sink:
        await (await sink.emit("order", 500))

    assert len(sink.arrived) == 500


@pytest.mark.parametrize("error", [Declined("422"), SinkUncertain("500"), Busy("503")])
@pytest.mark.parametrize("parks", [False, True])
async def test_last_row_of_a_recovery_is_given_up_only_to_be_parked(error, parks):
    async with Gateway(order=failing_if(lambda n: n == 4, error)) as sink:
        sink.is_recovering, sink.recovery_parks = True, parks
        rows = await sink.emit("order", 5)
        await asyncio.sleep(10)
        assert not rows.done()
        await asyncio.sleep(20 if isinstance(error, Declined) and parks else 1000)

        if parks and not isinstance(error, Busy):
            assert isinstance(rows.exception(), RecordRefused)
        else:
            assert not rows.done()


@pytest.mark.parametrize("error", [Busy("503"), Busy("503", 3600), SinkUnavailable("")])
async def test_parked_event_that_must_still_wait_does_not_hold_the_position(error):
    shop = shop_with()
    shop.sink.max_delay_s = 1
    shop.sink.errors["id-1"] = RecordRefused("413")
    async with shop.session() as stream:
        await confirmed(stream, play(stream, "a"))
        shop.sink.errors["id-1"] = error
        request = await shop.ask("retry")
        await asyncio.sleep(15)

        assert [*(await shop.answer(request))["left"]] == [at(1000)]
        await confirmed(stream, play(stream, "b", first=2))

    assert shop.parked() == ["id-1"]


async def test_waiting_event_is_reported_with_the_command_that_parks_it():
    shop = shop_with("stop")
    shop.sink.errors["id-1"] = Busy("503")
    async with shop.session() as stream:
        end = play(stream, "a")
        (trouble,) = await eventually(lambda: shop.sink.troubles)
        shop.sink.errors.clear()
        await confirmed(stream, end)

    assert f"cdc parked park {at(1000)}" in trouble.remedy


@pytest.mark.parametrize("keys", [1, 26])
@pytest.mark.parametrize("error", [Busy("503"), Busy("503", 3600)])
async def test_waiting_events_are_rejected_on_request_once_they_have_lasted(
    keys, error
):
    """With many keys, the topic is down, and most of them wait for their turn."""
    shop = shop_with()
    waiting = [f"id-{number + 1}" for number in range(keys)]
    shop.sink.errors |= dict.fromkeys(waiting, error)
    shop.sink.max_delay_s = 1
    async with shop.session() as stream:
        end = play(stream, string.ascii_lowercase[:keys])
        for second in range(30):
            await asyncio.sleep(1)
            shop.sink.reject_waiting()
            assert second > 8 or not shop.parked()

        assert set(shop.parked()) == set(waiting)
        await confirmed(stream, end)
        await confirmed(stream, play(stream, "A", first=keys + 1))


@pytest.mark.parametrize("error", [Busy("503"), RateLimited("429"), TimeoutError()])
@pytest.mark.parametrize("is_recovery", [False, True])
async def test_backlog_is_rejected_on_request_about_as_fast_as_it_would_be_delivered(
    error, is_recovery
):
    keys, rejected, requests = 600, [], []

    async def route(event):
        requests.append(event)
        await asyncio.sleep(0.5)
        raise error

    async with Gateway(order=route) as sink:
        sink.rejection_handler = SimpleNamespace(
            accepts=lambda *_: True,
            reject=lambda event, _: rejected.append(event),
            withhold=lambda _: False,
            flush=lambda: asyncio.sleep(0),
        )
        delivery = await sink.emit("order", keys)
        await asyncio.sleep(60)
        assert len(requests) < keys / 2  # it has backed off
        for _ in range(round(1.5 * keys * 0.5 / sink.concurrency + LASTING_S)):
            sink.reject_waiting() if is_recovery else sink.reject_waiting_until("~")
            await asyncio.sleep(1)

        assert len(rejected) == keys
        await delivery


async def test_sender_backs_off_again_once_a_request_to_park_is_withdrawn():
    requests = []

    async def route(event):
        requests.append(event)
        await asyncio.sleep(0.5)
        raise Busy("503")

    async with Gateway(order=route) as sink:
        await sink.emit("order", 1000)
        sink.reject_waiting_until("~")
        await asyncio.sleep(60)

    assert len(requests) < 500


async def test_limited_route_does_not_slow_another():
    async with Gateway(mail=limited(2, 0.02)) as sink:
        await sink.emit("mail", 500)
        await asyncio.sleep(30)

        await asyncio.wait_for(await sink.emit("order", 500), 2)


async def catch_up_after_deploy_s(seed):
    chance, deployed_at = random.Random(seed), now() + 10  # noqa: S311

    async def route(_event):
        await asyncio.sleep(0.005)
        if chance.random() < (deployed_at - now()) / 8 < 1:
            raise error_of("receiver", chance.choice([400, 422, 422, 502]), "", 0)

    async with Gateway(order=route) as sink:
        sent = []
        while now() < deployed_at:
            sent.append(await sink.emit("order", key=b"%d" % chance.randrange(12)))
            await asyncio.sleep(1 / 18)
        await asyncio.gather(*sent)

    return now() - deployed_at


async def test_full_speed_returns_soon_after_most_rolling_deploys():
    seconds = sorted([await catch_up_after_deploy_s(seed) for seed in range(50)])

    assert seconds[40] < 16


@pytest.mark.parametrize("error", [Busy("503"), SinkUncertain("500")])
async def test_batch_job_of_a_failing_tenant_delays_no_live_event(error):
    async def route(event):
        await asyncio.sleep(0.02)
        if int(event.event_id) < 2000:
            raise error

    async with Gateway(order=route) as sink:
        await sink.emit("order", 2000)
        for _ in range(200):
            await asyncio.sleep(0.1)
            assert await sink.latency("order") < 0.5


async def test_tenant_that_fails_slowly_leaves_connections_to_the_others():
    async def route(event):
        if int(event.event_id) < 40:
            await asyncio.sleep(10)
            raise Busy("503")

    async with Gateway(order=route) as sink:
        await sink.emit("order", 40)
        await asyncio.sleep(200)
        await (await sink.emit("order", 100))
        for _ in range(60):
            await asyncio.sleep(1)
            assert await sink.latency("order") < 0.5


async def test_failure_amid_an_overload_does_not_count_against_its_event():
    """Event 30 keeps failing, but so do the first attempts of two in three others."""
    seen = set()

    async def route(event):
        number = int(event.event_id)
        is_first = number not in seen
        seen.add(number)
        await asyncio.sleep(0.01)
        if number == 30 or (is_first and number % 3):
            raise SinkUncertain("500")

    async with Gateway(order=route) as sink:
        sink.max_attempts, sent = 1, []
        for _ in range(200):
            sent.append(await sink.emit("order"))
            await asyncio.sleep(0.1)

        assert not sent[30].done()
        assert len(sink.arrived) > 190


async def test_lasting_refusals_are_logged_with_the_rate_limit_setting():
    limiter = limited(10, 0.003)

    async def route(event):
        try:
            await limiter(event)
        except Busy:
            raise error_of("receiver", 429, "", 0) from None

    async with Gateway(order=route) as sink:
        with capture_logs() as log:
            await (await sink.emit("order", 50))

    (slowed,) = [line for line in log if line["event"] == "delivery_slowed"]
    assert "CDC_HTTP_SINK__RATE_LIMIT" in slowed["remedy"]
