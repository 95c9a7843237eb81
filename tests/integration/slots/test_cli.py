"""The ``slots`` command on real servers: output, prompts, errors and exit codes."""

import asyncio
import re
import sys
from pathlib import Path

import pytest
from pydantic import SecretStr

from slots import catalog
from tests.relays import warm
from tests.waiting import eventually
from walferry_base.postgres import Target
lazy from tests.integration.slots.stage import Command, Stage

pytestmark = pytest.mark.postgres

LINE = re.compile(r"SLOTS (OK|WARNING|CRITICAL|UNKNOWN) - [^|\n]+( \| [^|\n]+)?\n")
SLOTS = str(Path(sys.executable).with_name("slots"))
AWAY = Target(dsn=SecretStr("postgresql://u:s3cr3t@127.0.0.1:1/d"))


@pytest.fixture
async def stage(stage: Stage) -> Stage:
    """A stage with an inactive slot that lags by 6 MB."""
    await catalog.create_slot(stage.admin, "orders")
    await stage.write(6)
    return stage


async def test_list_shows_each_slot_and_its_problems(
    stage: Stage, slots: Command
) -> None:
    await catalog.create_slot(stage.admin, "standby", plugin=None)

    assert await slots(stage.target, "list", "--limit", "lag=1MB:2MB") == 0

    for shown in ("orders", "pgoutput", "postgres", "reserved", "standby", "physical"):
        assert shown in slots.out
    assert re.search(r"critical: orders: its consumer has not confirmed \d", slots.out)
    assert "slots why orders" in slots.out


async def test_list_shows_only_the_named_slots(
    stage: Stage, slots: Command, monkeypatch: pytest.MonkeyPatch
) -> None:
    await catalog.create_slot(stage.admin, "other")

    assert await slots(stage.target, "list", "other", "--sample", "0") == 0
    assert "orders" not in slots.out
    assert await slots(stage.target, "list", "nosuch", "--sample", "0") == 1
    assert (
        slots.err
        == "slots: slot nosuch does not exist; existing slots: orders, other\n"
    )
    monkeypatch.setenv("CDC_SLOT__NAME", "nosuch")
    assert await slots(stage.target, "why", "nosuch") == 1
    assert "run `cdc check` with the relay's settings" in slots.err
    monkeypatch.delenv("CDC_SLOT__NAME")
    assert await slots(stage.target, "why", "walferry") == 1
    assert "run `cdc check` with the relay's settings" in slots.err


async def test_server_without_slots_is_reported(stage: Stage, slots: Command) -> None:
    await catalog.drop_slot(stage.admin, "orders")

    assert await slots(stage.target, "list", "--sample", "0") == 0
    assert "there are no replication slots" in slots.out
    assert await slots(stage.target, "check") == 0
    assert slots.out == "SLOTS OK - there are no replication slots\n"


async def test_show_prints_details_and_overall_severity(
    stage: Stage, slots: Command
) -> None:
    assert await slots(stage.target, "show", "orders", "--limit", "lag=1MB:2MB") == 0

    for shown in ("wal_status", "restart_lsn", "transaction gap", "verdict: critical"):
        assert shown in slots.out


async def test_why_prints_risk_and_remedy(stage: Stage, slots: Command) -> None:
    assert await slots(stage.target, "why", "orders") == 0

    assert "left of max_slot_wal_keep_size" in slots.out
    assert "no consumer connected" in slots.out
    assert "-> start its consumer" in slots.out


async def test_why_defaults_to_the_most_urgent_slot(
    stage: Stage, slots: Command
) -> None:
    await catalog.create_slot(stage.admin, "young")

    assert await slots(stage.target, "why", "--limit", "lag=5MB") == 0
    assert slots.out.startswith("orders: ")
    assert (await slots.json(stage.target, "why"))["slot"]["name"] == "orders"

    for name in ("orders", "young"):
        await catalog.drop_slot(stage.admin, name)
    assert await slots(stage.target, "why", "--sample", "0") == 1
    assert slots.err.startswith(
        "slots: there are no replication slots; if it is a walferry"
    )


@pytest.mark.parametrize(
    ("arguments", "code", "word"),
    [
        (("-w", "100MB", "-c", "1GB", "--limit", "inactive=off"), 0, "OK"),
        (("-w", "1MB", "-c", "1GB", "--limit", "inactive=off"), 1, "WARNING"),
        (("-w", "1MB", "-c", "2MB"), 2, "CRITICAL"),
        (("-w", "50%", "-c", "80%", "--limit", "inactive=off"), 0, "OK"),
        (("-w", "1%", "--limit", "inactive=off"), 1, "WARNING"),
        (("-c", "1%"), 2, "CRITICAL"),
        (("--limit", "lag=1MB", "--limit", "inactive=off"), 1, "WARNING"),
        (("-w", "1MB", "--limit", "retained=:2MB"), 2, "CRITICAL"),
        (("-w", "much"), 3, "UNKNOWN"),
        (("-w", ""), 3, "UNKNOWN"),
        (("-w", "2GB", "-c", "1GB"), 3, "UNKNOWN"),
        (("-w", "60%", "-c", "50%"), 3, "UNKNOWN"),
        (("-t", "soon"), 3, "UNKNOWN"),
        (("--limit", "lag"), 3, "UNKNOWN"),
        (("--limit", "lags=1GB"), 3, "UNKNOWN"),
        (("--standby", "host=x"), 3, "UNKNOWN"),
        (("--no-such-option",), 3, "UNKNOWN"),
    ],
)
async def test_check_prints_one_line_with_plugin_exit_code(
    stage: Stage, slots: Command, arguments: tuple[str, ...], code: int, word: str
) -> None:
    assert await slots(stage.target, "check", "orders", *arguments) == code

    assert LINE.fullmatch(slots.out), slots.out
    assert slots.out.startswith(f"SLOTS {word} - ")


async def test_check_prints_performance_data_with_thresholds(
    stage: Stage, slots: Command
) -> None:
    await slots(stage.target, "check", "orders", "-w", "1MB", "-c", "1GB")

    numbers = slots.out.partition("| ")[2]
    assert re.match(
        r"'orders_retained'=\d{7}B;1048576;1073741824;0; 'orders_lag'=\d{7}B;;;0;\n",
        numbers,
    )


async def test_check_reports_unknown_when_the_server_is_unreachable(
    slots: Command,
) -> None:
    assert await slots(AWAY, "check") == 3

    assert slots.out.startswith("SLOTS UNKNOWN - 127.0.0.1:1/d as u: ")
    assert "s3cr3t" not in slots.out
    assert slots.err == ""


async def test_check_reports_unknown_on_timeout(stage: Stage, slots: Command) -> None:
    assert await slots(stage.target, "check", "-t", "0.001s") == 3
    assert "no answer within 0.001 s" in slots.out


@pytest.mark.parametrize("command", ["list", "show", "why", "drop", "advance", "copy"])
async def test_unreachable_server_prints_one_line_with_remedy(
    slots: Command, command: str
) -> None:
    names = {"list": [], "advance": ["a", "now"], "copy": ["a", "b"]}.get(
        command, ["a"]
    )
    yes = ["--yes"] if command in {"drop", "advance", "copy"} else []

    assert await slots(AWAY, command, *names, *yes) == 1

    last = slots.err.splitlines()[-1]
    assert last.startswith("slots: 127.0.0.1:1/d as u: Connection refused; check host")
    assert "s3cr3t" not in slots.err


async def test_changes_require_confirmation(stage: Stage, slots: Command) -> None:
    for arguments in (
        ("create", "new"),
        ("drop", "orders"),
        ("advance", "orders", "now"),
        ("copy", "orders", "new"),
    ):
        assert await slots(stage.target, *arguments) == 2
        assert "not confirmed" in slots.err
        assert "pass --yes to confirm" in slots.err

    (one,) = (await catalog.read(stage.admin)).slots
    assert one.name == "orders"


async def test_drop_of_active_slot_requires_force(stage: Stage, slots: Command) -> None:
    await stage.consumer("orders")

    assert await slots(stage.target, "drop", "orders", "--yes") == 1
    assert "in use by pid" in slots.err
    assert "application sleepy" in slots.err
    assert "--force" in slots.err

    assert await slots(stage.target, "drop", "orders", "--yes", "--force") == 0
    assert "terminate its consumer (pid" in slots.err
    assert await catalog.get_slot(stage.admin, "orders") is None


async def test_drop_warns_of_lost_changes(stage: Stage, slots: Command) -> None:
    assert await slots(stage.target, "drop", "orders", "--yes") == 0

    assert slots.err.startswith("Drop logical slot orders at 127.0.0.1:")
    assert slots.out == "slot orders dropped\n"
    assert await slots(stage.target, "drop", "orders", "--yes") == 1
    assert "does not exist" in slots.err


async def test_advance_warns_of_skipped_changes_and_never_rewinds(
    stage: Stage, slots: Command
) -> None:
    assert await slots(stage.target, "advance", "orders", "now") == 2
    assert re.search(r"\d\.\d+ MB of changes will be skipped", slots.err)

    assert await slots(stage.target, "advance", "orders", "now", "--yes") == 0
    position = (await stage.slot("orders")).confirmed_flush_lsn
    assert slots.out == f"slot orders is at {position}\n"
    assert await slots(stage.target, "advance", "orders", "0/1", "--yes") == 2
    assert "cannot be moved backwards" in slots.err
    assert await slots(stage.target, "advance", "orders", "soon", "--yes") == 2
    assert "not an LSN" in slots.err


async def test_advance_refuses_active_slot(stage: Stage, slots: Command) -> None:
    await stage.consumer("orders")

    assert await slots(stage.target, "advance", "orders", "now", "--yes") == 1
    assert "in use by pid" in slots.err


async def test_copying_a_slot_switches_plugin_at_the_same_position(
    stage: Stage, slots: Command
) -> None:
    arguments = ("copy", "orders", "new", "--plugin", "test_decoding", "--yes")

    assert await slots(stage.target, *arguments) == 0

    old, new = await stage.slot("orders"), await stage.slot("new")
    assert new.plugin == "test_decoding"
    assert new.confirmed_flush_lsn == old.confirmed_flush_lsn


async def test_create_lists_blockers_and_times_out(
    stage: Stage, slots: Command
) -> None:
    session = await stage.begin_write()

    code = await slots(stage.target, "create", "new", "--timeout", "2s", "--yes")

    assert code == 1
    assert f"waiting for pid {session.info.backend_pid} " in slots.err
    assert "slot new was not ready within 2 s" in slots.err
    assert await catalog.get_slot(stage.admin, "new") is None


@pytest.mark.parametrize("flag", ["--failover", "--two-phase", "--plugin=wal2json"])
async def test_create_names_a_flag_that_a_physical_slot_ignores(stage, slots, flag):
    assert await slots(stage.target, "create", "phys", "--physical", flag, "--yes") == 0

    assert not (await stage.slot("phys")).is_logical
    assert re.findall(r"--[\w-]+", slots.err) == [flag.partition("=")[0]]


async def test_create_supports_every_slot_type(stage: Stage, slots: Command) -> None:
    assert await slots(stage.target, "create", "two", "--two-phase", "--yes") == 0
    assert (await stage.slot("two")).two_phase is True
    assert await slots(stage.target, "create", "phys", "--physical", "--yes") == 0
    assert (await stage.slot("phys")).restart_lsn is not None

    code = await slots(stage.target, "create", "ready", "--failover", "--yes")
    if stage.server.version == "18":
        assert code == 0
        assert (await stage.slot("ready")).failover is True
    else:
        assert code == 1
        assert "Postgres 17 or later" in slots.err


async def test_create_with_unknown_plugin_prints_remedy(
    stage: Stage, slots: Command
) -> None:
    assert await slots(stage.target, "create", "x", "--plugin", "nosuch", "--yes") == 1
    assert slots.err.splitlines()[-1].startswith("slots: ")
    assert slots.err.count("\n") == 2


async def test_threshold_options_override_variables(
    stage: Stage, slots: Command, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("SLOTS_LAG", "1MB:2MB")
    monkeypatch.setenv("SLOTS_INACTIVE", "off")

    assert await slots(stage.target, "check") == 2
    assert await slots(stage.target, "check", "--limit", "lag=1GB") == 0


async def test_server_comes_from_dsn_or_libpq_variables(
    stage: Stage, slots: Command, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("SLOTS_DSN", stage.target.dsn.get_secret_value())
    monkeypatch.setenv("CDC_POSTGRES__DSN", AWAY.dsn.get_secret_value())
    assert await slots(None, "list", "--sample", "0") == 0
    assert "orders" in slots.out

    monkeypatch.delenv("SLOTS_DSN")
    monkeypatch.setenv("CDC_POSTGRES__DSN", stage.target.dsn.get_secret_value())
    assert await slots(None, "list", "--sample", "0") == 0
    assert "orders" in slots.out

    monkeypatch.delenv("CDC_POSTGRES__DSN")
    monkeypatch.setenv("PGHOST", "127.0.0.1")
    monkeypatch.setenv("PGPORT", str(stage.server.port))
    monkeypatch.setenv("PGUSER", "postgres")
    monkeypatch.setenv("CDC_KAFKA__BOOTSTRAP_SERVERS", "never looked at")
    assert await slots(None, "list", "--sample", "0") == 0
    assert "orders" in slots.out


async def test_watch_once_prints_one_line_per_slot(
    stage: Stage, slots: Command
) -> None:
    process = await asyncio.create_subprocess_exec(
        SLOTS,
        "watch",
        "--once",
        "--dsn",
        stage.target.dsn.get_secret_value(),
        stdout=asyncio.subprocess.PIPE,
        stderr=asyncio.subprocess.PIPE,
    )
    out, err = await process.communicate()

    assert process.returncode == 0, err
    line = re.fullmatch(
        r"\d{4}-\d\d-\d\dT\d\d:\d\d:\d\dZ orders (\w+) reserved inactive"
        r" retained=.* lag=.* gap=.* growth=(-|\S+/s( loss_in=\S+)?)\n",
        out.decode(),
    )
    assert line is not None
    assert slots.out == ""
    assert line[1] == (await slots.json(stage.target, "show", "orders"))["verdict"]


async def test_list_watch_runs_until_interrupted(stage: Stage) -> None:
    dsn = stage.target.dsn.get_secret_value()
    process = await warm.start(
        "slots.cli", ("list", "--watch", "--sample", "0.1s", "--dsn", dsn), {}
    )

    async def looks() -> bool:
        cursor = await stage.admin.execute(
            "SELECT 1 FROM pg_catalog.pg_stat_activity"
            " WHERE application_name = 'walferry slots'"
        )
        return await cursor.fetchone() is not None

    await eventually(looks)
    process.send_signal(2)
    _, err = await process.communicate()

    assert process.returncode == 130
    assert b"Traceback" not in err
