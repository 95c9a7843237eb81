"""``cdc check`` reports what the production checklist asks for."""

import re

import pytest

from tests.relays.terminal import Terminal
from walferry_base.units import parse_bytes

pytestmark = pytest.mark.postgres

# Writes rows of 1 KB at a steady rate, from the first age to the second.
WRITE = """
INSERT INTO outbox (aggregatetype, aggregateid, type, payload, created_at)
SELECT 'order', '1', 'Placed', to_jsonb(repeat('x', 1000)), at
  FROM generate_series(now() - %s::interval, now() - %s::interval, %s::interval) AS at
"""
SIZE = "SELECT pg_total_relation_size('outbox')"


async def sizes(project, **settings):
    """Return the sizes in the result: the present one, per day, and in the end."""
    detail = (await project.check("ok", **settings))["outbox.size"]
    return [parse_bytes(size) for size in re.findall(r"[\d.]+ [kMG]B", detail)]


async def test_no_restart_is_advised_for_a_table_that_init_will_create(project):
    name = "postgres.track_commit_timestamp"
    assert name in await project.check("ok")

    await project.source.create_outbox()  # without txid and seq
    (command,) = re.findall(r"`cdc (.*?)`", (await project.check("warning"))[name])
    await project.cdc(*command.split())

    assert name in await project.check("ok")


async def test_check_warns_until_retention_and_alarms_are_set_up(project):
    names = {"outbox.retention", "alarms.destination"}
    await project.cdc("init")

    warnings = await project.check("warning")
    assert names <= warnings.keys()

    setting, value = warnings["outbox.retention"].split(" -> ")[1].strip().split("=")
    project.settings |= {setting: value, "CDC_ALARMS__NOTIFY": "http://127.0.0.1:1/"}
    warnings = await project.check("warning")
    assert names & warnings.keys() == {"alarms.destination"}

    project.settings[warnings["alarms.destination"].split()[-1]] = "http://127.0.0.1:1/"
    assert not names & (await project.check("warning")).keys()
    assert "alarms.destination" in await project.check("ok")


async def test_estimate_follows_the_rate_of_the_last_day(project):
    await project.cdc("init")
    await project.sql(WRITE, "5 days", "25 hours", "1 hour")
    await project.sql(WRITE, "24 hours", "0", "1 minute")
    size = await project.source.value(SIZE)
    per_day = size * 1440 / (1440 + 96)

    estimate = await sizes(project, CDC_RETENTION__KEEP_S="7d")

    assert estimate == pytest.approx([size, per_day, 7 * per_day], rel=0.02)
    assert await sizes(project) == estimate[:2]
    assert await sizes(project, CDC_RETENTION__KEEP_S="2d") == estimate[:1]


async def test_estimate_extrapolates_from_a_young_table(project):
    await project.cdc("init")
    await project.sql(WRITE, "2 hours", "0", "10 seconds")
    size = await project.source.value(SIZE)

    assert await sizes(project) == pytest.approx([size, 12 * size], rel=0.02)


@pytest.mark.parametrize(
    ("age", "change"),
    [
        ("10 minutes", "SELECT"),
        ("2 hours", "DROP INDEX walferry_outbox_created_at"),
        ("2 hours", "UPDATE outbox SET seq = 0 WHERE seq = 1"),
    ],
    ids=["one burst", "no index", "rows from before the upgrade"],
)
async def test_only_the_size_is_shown_if_the_rate_is_unknown(project, age, change):
    await project.cdc("init")
    await project.sql(WRITE, age, "0", "1 minute")
    await project.sql(change)

    assert len(await sizes(project)) == 1


async def test_terminal_ends_with_the_problems_and_a_count(project):
    piped = (await project.cdc("check", code=3)).splitlines()
    passed = [line for line in piped if line.startswith("ok ")]
    problems = [line for line in piped if line.startswith(("warning ", "failure "))]
    failures = sum(line.startswith("failure ") for line in problems)
    assert len(piped) == len(passed) + len(problems)
    assert piped != passed + problems

    async with Terminal("check", settings=project.settings) as terminal:
        assert await terminal.exited() == 3

    *_, shown, count = terminal.text.split("\n\n")
    assert shown.split() == " ".join(problems).split()
    # As the terminal wraps it, no word is cut, and a remedy has no line break.
    rows = [row for line in shown.splitlines() for row in re.findall(".{1,80}", line)]
    assert " ".join(rows).split() == shown.split()
    remedies = [line.split() for line in shown.splitlines() if "-> " in line]
    assert remedies == [line[line.index("-> ") :].split() for line in problems]
    numbers = [int(number) for number in re.findall(r"\d+", count)]
    assert numbers == [len(passed), len(problems) - failures, failures]
