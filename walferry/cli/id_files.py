"""Reads the file of ``--ids-from``, and says what is wrong with an id in it."""

import re
import sys
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path
from typing import Final

from walferry.errors import UsageError
from walferry.inbox.operating.discarding import RESERVED

_HEADERS: Final = {"id", "event_id"}
# These decode as UTF-8, but would silently become part of an id.
_FOREIGN: Final = {
    "\0": "is UTF-16, or binary",  # PowerShell's >> appends UTF-16 to any file
    "\x1a": "has a Ctrl-Z",  # Windows' `copy` appends one
    "\ufeff": "has the BOM of another file",
}
_UUID: Final = re.compile(r"[0-9a-f]{8}(?:-[0-9a-f]{4}){3}-[0-9a-f]{12}")
_HEXADECIMAL: Final = re.compile(r"[0-9a-fA-F]+")
_ANY_UUID: Final = "0b6f1c52-3d0e-4c1b-9a57-6e2f8d41c7a3"
_QUOTES: Final = frozenset("\"'\u2018\u2019\u201c\u201d")
_SEPARATORS: Final = frozenset(",;|\t ")


def read_ids(path: str) -> dict[str, int]:
    """Return the distinct ids of a file, each with the number of its first line."""
    try:
        data = sys.stdin.buffer.read() if path == "-" else Path(path).read_bytes()
        text = data.decode("utf-8-sig")
    except OSError as exc:
        raise UsageError(f"--ids-from {path}: {exc.strerror}") from None
    except UnicodeDecodeError:
        raise UsageError(
            f"--ids-from {path} is not UTF-8 text: save it as text or CSV in UTF-8"
        ) from None
    text = text.replace("\r\n", "\n").replace("\r", "\n")
    if found := re.search("|".join(_FOREIGN), text):
        number = text.count("\n", 0, found.start()) + 1
        raise UsageError(
            f"--ids-from {path}: line {number} {_FOREIGN[found[0]]}; type that line"
            " again, and save the file as UTF-8"
        )
    ids: dict[str, int] = {}
    for number, line in enumerate(map(str.strip, text.split("\n")), 1):
        if line and (ids or line.lower() not in _HEADERS):
            ids.setdefault(line, number)
    if not ids:
        raise UsageError(f"--ids-from {path} is empty: it needs one id on each line")
    return ids


def misfits(ids: Iterable[str], known: Sequence[str]) -> Iterator[tuple[str, str]]:
    """Yield each id that no new event would match, with the reason and a likely remedy.

    An id must be written like one of the ``known``. Without any, it must be a UUID.
    """
    examples = known or [_ANY_UUID]
    forms = Counter(map(_form, examples))
    usual = max(examples, key=lambda one: forms[_form(one)])
    unlike = f"is not written like this inbox's ids, such as {usual!r}"
    has_numbers = any(map(str.isdecimal, examples))
    # A hexadecimal id can happen to have no letter.
    hex_lengths = {len(one) for one in examples if _HEXADECIMAL.fullmatch(one)}
    for name in ids:
        if name.startswith(RESERVED):
            yield name, "is not a stored event's id: delete that line"
        elif (form := _form(name)) not in forms:
            yield name, f"{unlike}: {_remedy(name, form)}"
        elif name.isdecimal() and not has_numbers and len(name) not in hex_lengths:
            yield name, f"{unlike}: add the prefix that the consumer's id_of= adds"


def _form(name: str) -> str | frozenset[str]:
    """Return the kind of a UUID, or the characters that a file may have added."""
    if _UUID.fullmatch(name):
        return "uuid"
    if _UUID.fullmatch(name.lower()):
        return "UUID"
    return frozenset(
        one
        for one in set(name)
        if one in _QUOTES or one in _SEPARATORS or not one.isprintable()
    )


def _remedy(name: str, form: str | frozenset[str]) -> str:
    if form == "UUID":
        return "write it in lower case"
    if form == "uuid":
        return "list the ids as the consumer's id_of= returns them"
    if _SEPARATORS.intersection(name):
        return "keep only the column of ids, without a header row, commas or quotes"
    if _QUOTES.intersection(name):
        return "remove the quotation marks, and any header row"
    if form:
        return "remove its invisible characters"
    return "correct it, or delete the line if it is a header row"
