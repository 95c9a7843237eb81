"""The runbook can be read by every name that walferry prints."""

import re
from pathlib import Path

import pytest
from typer.testing import CliRunner

from cdc.cli.runbook import commands
from cdc.errors import SettingsError
from walferry_base.errors import runbook, runbook_command
from walferry_base.runbook import as_html, find, sections

ROOT = Path(__file__).parents[3]
PUBLISHED = Path(__file__).with_name("runbook_anchors.txt").read_text("utf-8").split()
"""Deployed alert rules and stored alarms link to these, so never remove one."""


def run(command: str) -> str:
    arguments = command.removeprefix("cdc runbook").split()
    return CliRunner().invoke(commands, arguments, catch_exceptions=False).stdout


def test_every_alert_has_a_section() -> None:
    rules = (ROOT / "deploy" / "prometheus-alerts.yml").read_text()
    alerts = re.findall(r"- alert: (\w+)", rules)
    html = as_html()

    assert alerts
    for name in alerts:
        printed = run(runbook_command(runbook(name)))
        (served,) = (
            part for part in html.split("<section>") if f'id="{name.lower()}"' in part
        )
        assert printed.startswith("#"), name
        assert f"`{name}`" in printed
        assert f"<code>{name}</code>" in served


@pytest.mark.parametrize("name", PUBLISHED)
def test_a_published_anchor_leads_to_one_section(name: str) -> None:
    printed = run(runbook_command(runbook(name)))

    assert len(re.findall(r"(?m)^## ", printed)) == 1
    assert as_html().count(f'<a id="{name}">') == 1


def test_anchors_are_not_shown_as_text() -> None:
    assert [one.name for one in sections() if "<a " in one.markdown] == []


@pytest.mark.parametrize(
    "name",
    [
        "postgres-denies-access",
        "Postgres denies access",
        "docs/runbook.md#postgres-denies-access",
    ],
)
def test_one_section_is_printed_by_any_of_its_names(name: str) -> None:
    text = run(f"cdc runbook {name}")

    assert re.findall(r"(?m)^#+ (.*)", text) == ["Postgres denies access"]
    assert "pg_hba.conf" in text


def test_listed_and_linked_commands_work() -> None:
    text = "\n".join(line for one in sections() for line in one.lines())
    listed = re.findall(r"(?m)^cdc runbook (\S+)$", run("cdc runbook"))
    linked = re.findall(r"\(`cdc runbook ([\w-]+)`\)", text)

    assert [find(name) for name in listed] == list(sections()[1:])
    assert linked
    assert [name for name in linked if find(name) is None] == []
    assert "](" not in text


def test_page_has_no_dead_links() -> None:
    html = as_html()

    targets = {f"#{name}" for name in re.findall(r'id="([^"]+)"', html)}
    assert set(re.findall(r'href="([^"]+)"', html)) <= targets


@pytest.mark.parametrize("name", ["WalferrySlotLots", "slot_lost"])
def test_unknown_name_suggests_a_section(name: str) -> None:
    with pytest.raises(SettingsError) as raised:
        run(f"cdc runbook {name}")

    assert "`cdc runbook walferryslotlost`" in raised.value.hint
