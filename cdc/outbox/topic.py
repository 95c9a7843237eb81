"""How the name of an event's topic is made: a template, filled in from the row.

Further headers of a record are made by the same templates.
"""

from __future__ import annotations

import re
import string
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Final, TypeAlias

from cdc.errors import MappingError
from cdc.outbox.headers import FINISHED
from cdc.wal.changes import UNCHANGED

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Sequence

    from cdc.outbox.table_name import TableName
    from cdc.wal.changes import Value

NameRule: TypeAlias = "Callable[[str], str | None]"
"""Returns what is wrong with a name, or None if it is legal."""

MAX_TOPIC_LENGTH: Final = 249
_CHARACTERS: Final = re.compile(r"[a-zA-Z0-9._-]+")
_MAX_REMEMBERED: Final = 4096

SEPARATOR: Final = "/"
"""Ends the prefix of a topic that has one: RabbitMQ's exchange. It is escaped within
the prefix, so no value of a row can move it."""

TABLE_FIELDS: Final = frozenset({"schema", "table"})
"""Names that stand for the table itself and not for one of its columns."""


def check_topic(name: str) -> str | None:
    """Return what is wrong with a topic name, or None when it is legal.

    Source: Kafka's Topic.validate: 1 to 249 of ``a-z A-Z 0-9 . _ -``, not ``.``, not
    ``..``.
    """
    if not name:
        return "it is empty"
    if name in (".", ".."):
        return "'.' and '..' are not topic names"
    if not _CHARACTERS.fullmatch(name):
        return "only a-z A-Z 0-9 . _ - are allowed"
    if len(name) > MAX_TOPIC_LENGTH:
        return f"{len(name)} characters, {MAX_TOPIC_LENGTH} are allowed"
    return None


def any_name(name: str) -> str | None:
    """Accept every name except the empty one, which marks a rejected event."""
    return None if name else "it is empty"


def escaped(prefix: str) -> str:
    """Percent-encode what would be mistaken for the end of a topic's prefix."""
    return prefix.replace("%", "%25").replace(SEPARATOR, "%2F")


@dataclass(frozen=True, slots=True)
class Template:
    """Text with columns in it: ``orders.{tenant}``.

    Attributes:
        text: as the user wrote it.
        parts: literal text and field names in turn, as (literal, field or None).
        rule: the sink's naming rule, if this is the template of a topic.
        prefix_parts: how many parts stand before the separator.

    """

    text: str
    parts: tuple[tuple[str, str | None], ...]
    rule: NameRule = check_topic
    prefix_parts: int = 0

    @classmethod
    def parse(cls, text: str, rule: NameRule = check_topic) -> Template:
        """Read ``literal{column}``; braces that are meant are doubled.

        Raises ValueError for a brace without its partner, for ``{}`` and for anything
        beside a name inside the braces.
        """
        try:
            parsed = list(string.Formatter().parse(text))
        except ValueError as exc:
            raise ValueError(f"template {text!r}: {exc}") from None
        for _, name, spec, conversion in parsed:
            if name == "" or spec or conversion:
                raise ValueError(
                    f"template {text!r}: write a column's name in braces, nothing else"
                )
        return cls(text, tuple((literal, name) for literal, name, _, _ in parsed), rule)

    def prefixed(self, prefix: Template) -> Template:
        """Return the template of ``prefix/topic``."""
        parts = tuple((escaped(literal), name) for literal, name in prefix.parts)
        return replace(
            self,
            text=f"{prefix.text}{SEPARATOR}{self.text}",
            parts=(*parts, (SEPARATOR, None), *self.parts),
            prefix_parts=len(parts),
        )

    def of_table(self, table: TableName) -> Template:
        """Fill in the table's own name; columns are left."""
        own = {"schema": table.schema, "table": table.name}
        parts = list(self.parts)
        for at, (literal, name) in enumerate(self.parts):
            if name in own:
                text = escaped(own[name]) if at < self.prefix_parts else own[name]
                parts[at] = literal + text, None
        return replace(self, parts=tuple(parts))

    @property
    def columns(self) -> tuple[str, ...]:
        """The columns it needs, in order, each once."""
        names = [name for _, name in self.parts if name and name not in TABLE_FIELDS]
        return tuple(dict.fromkeys(names))

    @property
    def separators(self) -> int:
        """Deprecated: the number of slashes in its literal text."""
        return Template.parse(self.text).literals.count(SEPARATOR)

    @property
    def is_constant(self) -> bool:
        """Whether it needs no row and no table."""
        return all(name is None for _, name in self.parts)

    @property
    def literals(self) -> str:
        """Its literal text alone, joined."""
        return "".join(literal for literal, _ in self.parts)


def constant_topics(template: Template, tables: Iterable[TableName]) -> list[str]:
    """Return the topics that are known before any row is read."""
    if template.columns:
        return []
    return list(dict.fromkeys(template.of_table(table).literals for table in tables))


class RowTemplate:
    """A template that is filled in from the rows of one layout.

    Args:
        template: of the table.
        place: returns where in the row a column is.
        no_finished: why a finished message is no event here; empty where it is.

    Attributes:
        constant: the text, where no column is in it and it is a legal topic.
        places: of the columns in it, in order.
        place: of the only one; -1 where there are none or several.
        topics: made and checked already, by the value of that column, or a tuple of
            all.

    """

    def __init__(
        self, template: Template, place: Callable[[str], int], no_finished: str = ""
    ) -> None:
        self._no_finished = no_finished
        self._parts = [
            (literal, None if name is None else place(name))
            for literal, name in template.parts
        ]
        self.places = tuple(at for _, at in self._parts if at is not None)
        self._rule = template.rule
        self._prefix_parts = template.prefix_parts
        text = template.literals
        self.constant = None if self.places or self._rule(text) else text
        self.place = self.places[0] if len(self.places) == 1 else -1
        self.topics: dict[object, str] = {}

    def topic(self, values: Sequence[Value]) -> str:
        """Return the topic of a row; raise MappingError when it is not a legal one."""
        if self.constant is not None:
            return self.constant
        row = tuple([values[place] for place in self.places])
        # The row mapper looks a single column up by itself.
        key = row if self.place < 0 else row[0]
        topic = self.topics.get(key)
        if topic is None:
            if None in row:
                raise MappingError("a column in its topic template is NULL")
            if self._no_finished and FINISHED.encode() in row:
                raise MappingError(self._no_finished)
            topic = self._filled(values)
            wrong = self._rule(topic)
            if wrong is not None:
                raise MappingError(f"topic {topic[:260]!r} is not legal: {wrong}")
            if len(self.topics) >= _MAX_REMEMBERED:
                self.topics.clear()
            self.topics[key] = topic
        return topic

    def _filled(self, values: Sequence[Value]) -> str:
        pieces: list[str] = []
        for number, (literal, at) in enumerate(self._parts):
            value = b"" if at is None else sent(values[at]) or b""
            text = value.decode(errors="replace")
            pieces += literal, escaped(text) if number < self._prefix_parts else text
        return "".join(pieces)


def sent(value: Value) -> bytes | None:
    """Return a value; raise MappingError when an insert came without it."""
    if value is UNCHANGED:
        raise MappingError("an inserted row is missing one of its values")
    return value
