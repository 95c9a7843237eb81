"""Recognizes the few kinds of SQL statement that concern an event not yet inserted."""

import re
from typing import Final, Literal

type Control = Literal["commit", "rollback", "savepoint", "rollback_to"]

_GAP: Final = r"(?:\s|/\*.*?\*/|--.*?\n)*+"
_NAME: Final = r'"(?:[^"]|"")++"|[\w$]++'
_FLAGS: Final = re.IGNORECASE | re.DOTALL
_CONTROL: Final = re.compile(
    rf"{_GAP}(?:(?P<commit>COMMIT|END|PREPARE\s+TRANSACTION)"
    r"|(?P<savepoint>SAVEPOINT)"
    r"|(?P<rollback_to>ROLLBACK\s+(?:WORK\s+|TRANSACTION\s+)?TO)"
    r"|(?P<rollback>ROLLBACK|ABORT))\b",
    _FLAGS,
)
_SETTING: Final = re.compile(
    rf'(?:^|;){_GAP}(?:RE)?SET\b(?!\s+CONSTRAINTS\b)|\bset_config"?\s*\(', _FLAGS
)
_INSERT: Final = re.compile(
    rf"\b(?:INSERT|MERGE)\b{_GAP}INTO\b{_GAP}(?:(?:{_NAME})\s*\.\s*)*+({_NAME})", _FLAGS
)


def control_of(sql: str) -> Control | None:
    """Return what a statement does to its transaction, if anything."""
    found = _CONTROL.match(sql)
    return found.lastgroup if found else None  # type: ignore[return-value]


def changes_setting(sql: str) -> bool:
    """Return whether ``sql`` has a SET, a RESET or a call of ``set_config()``."""
    return bool(_SETTING.search(sql))


def inserts_into(sql: str) -> set[str]:
    """Return the tables that ``sql`` inserts into, without their schemas or quotes."""
    return {
        name[1:-1].replace('""', '"') if name[0] == '"' else name.lower()
        for name in _INSERT.findall(sql)
    }
