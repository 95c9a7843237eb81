"""The lists in the documentation that are written from the code.

``make docs`` puts each of them on its page, between ``<!-- NAME: ... -->`` and
``<!-- end -->``. ``tests/unit/test_documentation.py`` fails while a page has another.
"""

import inspect
import re
from collections import Counter
from pathlib import Path
from typing import Any, Literal, get_args, get_origin
lazy from collections.abc import Callable, Iterable, Iterator

import typer.main
from prometheus_client import CollectorRegistry
from pydantic import BaseModel, SecretStr
lazy from pydantic.fields import FieldInfo

import cdc.cli.command
import slots.cli.command
from cdc.errors import ExitCode
from cdc.runtime.metrics import RelayMetrics
from cdc.runtime.runtime_state import RuntimeState
from cdc.settings import Settings
from cdc.settings.models import setting_name
from cdc.sinks.registry import sink_kinds
from slots.metrics import SlotMetrics
from slots.state import History, Limits
from tests.unit.slots.readings import idle, reading
from walferry import Inbox
from walferry.prometheus import register

ROOT = Path(__file__).parents[1]
PAGES = sorted((ROOT / "docs").glob("*.md"))
MARKED = re.compile(r"(?s)(<!-- (\w+): [^\n]* -->\n).*?(<!-- end -->)")
_PYTHON_TYPE = re.compile(r" <(str|list\[str\])>")
_SHARED_BY = 4
_SLOT_LABELS = {"slot_name", "slot_type", "database"}


def with_lists(page: str) -> str:
    """Return a page with every marked list as the code has it."""
    return MARKED.sub(
        lambda found: f"{found[1]}\n{LISTS[found[2]]().strip()}\n\n{found[3]}", page
    )


def settings() -> str:
    """List every setting, a table for each group."""
    return "\n\n".join(_groups(Settings, ()))


def _groups(model: type[BaseModel], path: tuple[str, ...]) -> Iterator[str]:
    title, _, text = (inspect.getdoc(model) or "").partition("\n\n")
    own, inner = [], []
    for name, field in model.model_fields.items():
        kind = field.annotation
        if isinstance(kind, type) and issubclass(kind, BaseModel):
            inner.append((kind, (*path, name)))
        else:
            own.append(
                (f"`{setting_name((*path, name))}`", _default(field), _text(field))
            )
    if own:
        parts = [
            f"### {title.rstrip('.')}",
            text,
            _table("setting|default|meaning", own),
        ]
        yield "\n\n".join(part for part in parts if part)
    # Pydantic lists inherited fields first, and the sinks' groups are inherited.
    sinks = {one.settings for one in sink_kinds().values()}
    for kind, place in sorted(inner, key=lambda group: group[0] in sinks):
        yield from _groups(kind, place)


def _default(field: FieldInfo) -> str:
    value = field.default
    if isinstance(value, SecretStr):
        value = value.get_secret_value()
    if isinstance(value, bool):
        value = str(value).lower()
    if isinstance(value, float):
        value = f"{value:g}"
    return "" if value in ("", None, {}) else f"`{value}`"


def _text(field: FieldInfo) -> str:
    """Return a setting's description, and the values that it takes."""
    assert field.description, f"a setting has no description: {field}"
    if get_origin(field.annotation) is not Literal:
        return field.description
    values = [f"`{value}`" for value in get_args(field.annotation)]
    if all(value in field.description + _default(field) for value in values):
        return field.description
    choice = f"One of {', '.join(values)}" if len(values) > 1 else f"Only {values[0]}"
    return f"{field.description}. {choice}"


def cdc_commands() -> str:
    """List the commands of ``cdc`` with their options."""
    return _commands("cdc", cdc.cli.command.app)


def slots_commands() -> str:
    """List the commands of ``slots`` with their options."""
    return _commands("slots", slots.cli.command.app)


def _commands(program: str, app: typer.Typer) -> str:
    group: Any = typer.main.get_command(app)
    options = {name: _options(name, one) for name, one in group.commands.items()}
    # An option that many commands share is described once.
    counts = Counter(row for rows in options.values() for row in rows)
    common = [row for row, count in counts.items() if count >= _SHARED_BY]
    shared = [(f"{row[0]} ({_accepted_by(row, options)})", row[1]) for row in common]
    parts = ["Options before the command:", _bullets(_options(program, group))]
    parts += ["Shared options, and the commands that accept them:", _bullets(shared)]
    for name, command in group.commands.items():
        rows = [row for row in options[name] if row not in common]
        parts += [f"### `{program} {name}`", inspect.cleandoc(command.help)]
        parts += [_bullets(rows)] if rows else []
        example, _, more = command.epilog.partition("\n\n")
        parts.append(re.sub(r"^Example: (.*)", r"Example: `\1`", example))
        # Behind the marker for preformatted text are the exit codes: see above.
        parts += [more] if more and not more.startswith("\b") else []
    return "\n\n".join(parts)


def _bullets(options: Iterable[tuple[str, ...]]) -> str:
    return "\n".join(f"- {option}: {text}" for option, text in options)


def _accepted_by(
    row: tuple[str, ...], options: dict[str, list[tuple[str, ...]]]
) -> str:
    names = [name for name, rows in options.items() if row in rows]
    return "all" if len(names) == len(options) else ", ".join(names)


def _options(name: str, command: Any) -> list[tuple[str, ...]]:
    context = typer.Context(command, info_name=name)
    records = [one.get_help_record(context) for one in command.get_params(context)]
    return [
        (f"`{_PYTHON_TYPE.sub('', option)}`", text)
        for option, text in records
        if option != "--help"
    ]


def exit_codes() -> str:
    """List the exit codes of ``cdc run``."""
    return _table("code|meaning", [(str(int(one)), one.meaning) for one in ExitCode])


def relay_metrics() -> str:
    """List the metrics of a relay."""
    families: Iterable[Any] = RelayMetrics(RuntimeState()).collect()
    rows = [_metric(family, family._labelnames) for family in families]
    return _table("metric and labels|type|meaning", rows)


def slot_metrics() -> str:
    """List the metrics of a slot, without the labels that they all have."""
    metrics = SlotMetrics(CollectorRegistry(), limits=Limits())
    metrics.update(reading(idle()), History(), ())
    rows = [
        _metric(family, [one for one in family._labelnames if one not in _SLOT_LABELS])
        for family in metrics.collect()
    ]
    return _table("metric and labels|type|meaning", rows)


def consumer_metrics() -> str:
    """List the metrics of an inbox, without the label that they all have."""
    registry = CollectorRegistry()
    register(Inbox("billing"), registry)
    families: Iterable[Any] = registry.collect()
    rows = [
        _metric(family, [one for one in family._labelnames if one != "consumer"])
        for family in families
    ]
    return _table("metric and labels|type|meaning", rows)


def _metric(family: Any, labels: Iterable[str]) -> tuple[str, ...]:
    name = family.name + ("_total" if family.type == "counter" else "")
    names = ", ".join(f"`{label}`" for label in labels)
    metric = f"`{name}` ({names})" if names else f"`{name}`"
    return metric, family.type, family.documentation


def _table(head: str, rows: Iterable[Iterable[str]]) -> str:
    titles = [title.capitalize() for title in head.split("|")]
    lines = [titles, ["---"] * len(titles)]
    lines += [[cell.replace("|", r"\|") for cell in row] for row in rows]
    return "\n".join(f"| {' | '.join(cells)} |" for cells in lines)


LISTS: dict[str, Callable[[], str]] = {
    one.__name__: one
    for one in (
        settings,
        cdc_commands,
        slots_commands,
        exit_codes,
        relay_metrics,
        slot_metrics,
        consumer_metrics,
    )
}


if __name__ == "__main__":
    for path in PAGES:
        path.write_text(with_lists(path.read_text("utf-8")), "utf-8")
