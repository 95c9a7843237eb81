"""Reads ``cdc.toml`` and ``.env`` for the ``cdc`` and ``slots`` commands.

It accepts the encodings and line endings that editors and shells produce. Messages
never quote a value, which may be a secret.
"""

from __future__ import annotations

import codecs
import io
import os
import re
import tomllib
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

from dotenv.parser import parse_stream
from dotenv.variables import Variable, parse_variables

from slots.errors import SlotError

if TYPE_CHECKING:
    from collections.abc import Collection, Iterator, Mapping

PREFIX: Final = "CDC_"
CONFIG_VARIABLE: Final = "CDC_CONFIG"
"""The variable that names the settings file; ``--config`` sets it."""

_MAX_BYTES: Final = 1 << 20
# UTF-32 comes first, because its little-endian BOM starts with UTF-16's.
_ENCODINGS: Final = (
    ((codecs.BOM_UTF32_LE, codecs.BOM_UTF32_BE), "utf-32"),
    ((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE), "utf-16"),
)
_TYPOGRAPHIC: Final = re.compile("[\u00a0\u200b\u2018\u2019\u201c-\u201e]")

# Other programs share ``.env``, so only a malformed line of ours is an error. Quoting
# works as in a shell: single-quoted text is literal, and ``${NAME}`` is expanded
# elsewhere.
_NAME: Final = r"\s*(?:export[ \t]+)?(?P<name>[^=#\s'\"]+)[ \t]*=[ \t]*"
_END: Final = r"[ \t]*(?:#[^\n]*)?(?:\n|\Z)"
# A single-quoted value without inner quotes. python-dotenv would collapse double
# backslashes in it, and treat a trailing backslash as escaping the closing quote.
_LITERAL: Final = re.compile(rf"{_NAME}'(?P<value>[^']*)'{_END}")
_SINGLE_QUOTED: Final = re.compile(rf"{_NAME}'")


class BadSettingsFile(SlotError):
    """A settings file cannot be read."""

    hint = ""


@dataclass(frozen=True, slots=True)
class Dotenv:
    """The variables of a ``.env`` file, including those of other programs.

    Attributes:
        values: each variable's value, with ``${NAME}`` expanded.
        unset: the references to undefined variables. For ``A=${X}`` with ``X``
            undefined, this maps ``A`` to ``X``.
        incomplete: like ``unset``, but including indirect references. With a further
            line ``B=${A}``, this also maps ``B`` to ``X``.
        referenced: the names of all variables that are used as ``${NAME}``.

    """

    values: dict[str, str] = field(default_factory=dict)
    unset: dict[str, str] = field(default_factory=dict)
    incomplete: dict[str, str] = field(default_factory=dict)
    referenced: set[str] = field(default_factory=set)


def settings_paths(*, must_exist: bool = True) -> tuple[Path, Path]:
    """Return the paths of the two settings files, by default ``cdc.toml`` and ``.env``.

    A ``--config`` file with a name like ``prod.env`` replaces ``.env``. Any other name
    replaces ``cdc.toml``. With ``must_exist``, a missing ``--config`` file raises
    BadSettingsFile.
    """
    toml, dotenv = Path("cdc.toml"), Path(".env")
    if not (named := os.environ.get(CONFIG_VARIABLE)):
        return toml, dotenv
    path = Path(os.path.expanduser(named))  # noqa: PTH111 - Path raises for ~unknown
    if must_exist and _is_absent(path):
        raise BadSettingsFile(
            f"{path} does not exist", hint=f"correct --config or {CONFIG_VARIABLE}"
        )
    extensions = path.name.lower().split(".")[1:]
    is_dotenv = "env" in extensions and "toml" not in extensions
    return (toml, path) if is_dotenv else (path, dotenv)


def read_text(path: Path) -> str:
    """Read a settings file, and normalize its line endings.

    It must be UTF-8, or UTF-16 or UTF-32 with a BOM. Raises BadSettingsFile.
    """
    try:
        with path.open("rb") as file:
            data = file.read(_MAX_BYTES + 1)
    except OSError as exc:
        raise BadSettingsFile(f"{path} cannot be read: {exc.strerror}") from None
    if len(data) > _MAX_BYTES:
        raise BadSettingsFile(f"{path} cannot be read: it is larger than 1 MiB")
    encoding = next(
        (name for boms, name in _ENCODINGS if data.startswith(boms)), "utf-8"
    )
    try:
        text = data.decode(encoding)
    except UnicodeDecodeError:
        raise BadSettingsFile(
            f"{path} cannot be read: it is not UTF-8 text", hint="save it as UTF-8"
        ) from None
    # A shell's >> appends in its own encoding, regardless of the file's.
    if "\0" in text or (encoding != "utf-8" and re.search(rb"[ -~]{8}\r?\n", data)):
        raise BadSettingsFile(
            f"{path} cannot be read: it is partly UTF-16, or UTF-16 without a BOM",
            hint="save it as UTF-8",
        )
    # Concatenated files have a BOM in the middle; Windows' `copy` appends Ctrl-Z.
    return re.sub("(?m)^\ufeff+", "", re.sub(r"\r*\n|\r", "\n", text)).removesuffix(
        "\x1a"
    )


def key_name(key: str) -> str:
    """Convert a TOML key to environment variable style: ``a-b`` becomes ``A_B``."""
    words = re.sub(r"(?<=[a-z])(?=[A-Z])|-", "_", key)
    return words.upper().removeprefix(PREFIX)


def read_toml(path: Path, leaves: Collection[str] = ()) -> dict[str, Any]:
    """Read a TOML settings file into a dict keyed by environment variable name.

    For example, ``name`` under ``[slot]`` becomes ``CDC_SLOT__NAME``. A missing file
    gives an empty dict.

    ``leaves`` lists the variables that must not be flattened further. If such a
    variable's value is a TOML table, the table is returned as a dict, unchanged.
    """
    text = "" if _is_absent(path) else read_text(path)
    try:
        pairs = list(_flattened(tomllib.loads(text), PREFIX, leaves))
    except RecursionError:
        raise BadSettingsFile(
            f"{path} cannot be read: it is nested too deeply"
        ) from None
    except ValueError as exc:
        raise BadSettingsFile(
            f"{path} cannot be read: {exc}",
            hint="replace its typographic quotes and spaces with plain ones"
            if _TYPOGRAPHIC.search(text)
            else "in TOML, write name = 'text', and true or false in lower case",
        ) from None
    values: dict[str, Any] = {}
    for name, value in pairs:
        if values.setdefault(name, value) is not value and name in leaves:
            raise BadSettingsFile(f"{path} sets {name} twice", hint="remove one")
    return values


def _flattened(
    table: Mapping[str, Any], prefix: str, leaves: Collection[str]
) -> Iterator[tuple[str, Any]]:
    for key, value in table.items():
        name = prefix + key_name(key)
        if isinstance(value, dict) and name not in leaves:
            yield from _flattened(value, f"{name}__", leaves)
        else:
            yield name, value


def read_dotenv(path: Path) -> Dotenv:
    """Read a dotenv file; raise BadSettingsFile if a ``CDC_`` line is malformed."""
    found = Dotenv()
    if _is_absent(path) or _is_foreign_directory(path):
        return found
    known = dict(os.environ)
    for name, value, is_literal in _assignments(path):
        parts = [] if is_literal else list(parse_variables(value))
        found.unset.pop(name, None)
        found.incomplete.pop(name, None)
        for part in parts:
            if not isinstance(part, Variable):
                continue
            found.referenced.add(part.name)
            if part.name not in known and part.default is None:
                found.unset[name] = found.incomplete[name] = part.name
            elif part.name in found.incomplete:
                found.incomplete[name] = found.incomplete[part.name]
        expanded = "".join(part.resolve(known) for part in parts)
        known[name] = found.values[name] = value if is_literal else expanded
    return found


def _is_absent(path: Path) -> bool:
    try:
        path.stat()
    except OSError as exc:
        return isinstance(exc, FileNotFoundError)  # reading reports any other error
    return False


def _is_foreign_directory(path: Path) -> bool:
    """Whether the dotenv path is a non-empty directory, which should be ignored.

    For example, a virtual environment is often named ``.env``. An empty directory is
    not ignored, because a container engine mounts one in place of a missing file.
    """
    try:
        return any(path.iterdir())
    except OSError:
        return False


def _assignments(path: Path) -> Iterator[tuple[str, str, bool]]:
    """Yield ``(name, value, is_literal)`` for each assignment in a dotenv file.

    A literal value was in single quotes, so ``${NAME}`` in it must not be expanded.
    """
    text, position = read_text(path), 0
    while position < len(text):
        if literal := _LITERAL.match(text, position):
            yield literal["name"], literal["value"], True
            position = literal.end()
            continue
        binding = next(parse_stream(io.StringIO(text[position:])))
        said = binding.original.string
        ours = PREFIX in said.upper()
        if ours and (binding.error or (binding.key and binding.value is None)):
            # Another program's unclosed quote may also swallow one of our lines.
            line = text.count("\n", 0, position) + 1
            raise BadSettingsFile(
                f"{path} line {line} cannot be read",
                hint="write NAME=value and close every quote",
            )
        if binding.key is not None and binding.value is not None:
            is_literal = _SINGLE_QUOTED.match(said) is not None
            yield binding.key, binding.value, is_literal
        position += len(said)
