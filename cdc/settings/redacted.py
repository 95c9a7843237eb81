"""The settings in force as ``cdc config`` shows them, secrets masked."""

from __future__ import annotations

import shlex
import shutil
from pathlib import PurePath
from typing import TYPE_CHECKING, Any, Final

from psycopg import ProgrammingError
from psycopg.conninfo import conninfo_to_dict, make_conninfo
from pydantic import BaseModel, SecretStr

from cdc.settings.models import setting_name
from cdc.sinks.rabbitmq.address import parse_url
from slots.errors import BadConnectionSettings
from slots.postgres.target import parse, secrets
from slots.postgres.urls import libpq_form
from slots.redaction import MASK, SECRET_OPTIONS, forms_of, redacted

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Mapping

    from cdc.settings.models import Settings

_SHORTEST_SECRET: Final = 4
"""Masking shorter ones would also mask ordinary words."""


def effective(settings: Settings) -> dict[str, Any]:
    """Return name > value of every setting; secrets are masked.

    Of a DSN everything but its secrets stays visible, of the password command the
    program's name. What cannot be read is masked whole.
    """
    return {
        setting_name(path): _PARTLY.get(path, _hidden)(value.get_secret_value())
        if isinstance(value, SecretStr)
        else _shown(value)
        for path, value in _leaves(settings, ())
    }


def by_name(settings: Settings) -> dict[str, Any]:
    """Return every setting by variable name; secrets remain ``SecretStr``."""
    return {setting_name(path): value for path, value in _leaves(settings, ())}


def secrets_of(settings: Settings) -> list[str]:
    """List every secret in every form in which it could be quoted, longest first."""
    forms = {
        form
        for path, value in _leaves(settings, ())
        if isinstance(value, SecretStr)
        for form in _secret_forms(path, value)
        if len(form) >= _SHORTEST_SECRET
    }
    return sorted(forms, key=len, reverse=True)


def _secret_forms(path: tuple[str, ...], secret: SecretStr) -> list[str]:
    """Return what to mask: of a server's address the credentials, else everything."""
    text = secret.get_secret_value()
    if path == ("postgres", "dsn"):
        try:
            return secrets(parse(secret))
        except BadConnectionSettings:
            return secrets({"password": text})
    if path == ("rabbitmq", "url") and text:
        broker = parse_url(text)
        # By default both are "guest": a mask would hide the user's name as well.
        return [] if broker.password == broker.user else forms_of([broker.password])
    return forms_of([text])


def _leaves(
    model: BaseModel, path: tuple[str, ...]
) -> Iterator[tuple[tuple[str, ...], Any]]:
    for name in type(model).model_fields:
        value = getattr(model, name)
        here = (*path, name)
        if isinstance(value, BaseModel):
            yield from _leaves(value, here)
        else:
            yield here, value


def _shown(value: Any) -> Any:
    if value is None or isinstance(value, bool | int | float):
        return value
    if isinstance(value, dict):
        return {name: _shown(inner) for name, inner in value.items()}
    return redacted(str(value))


def _hidden(_secret: str) -> str:
    return MASK


def _dsn(dsn: str) -> str:
    if not dsn:
        return ""
    try:
        parts = conninfo_to_dict(libpq_form(dsn))
    except ProgrammingError:
        return MASK
    shown = {
        name: MASK if name in SECRET_OPTIONS else redacted(str(value))
        for name, value in parts.items()
    }
    return make_conninfo("", **shown)


def _command(command: str) -> str:
    """Name the program; what is none may be a password that got into this place."""
    try:
        program, *arguments = shlex.split(command)
    except ValueError:
        return MASK
    if shutil.which(program) is None:
        return MASK
    return " ".join([PurePath(program).name, *([MASK] if arguments else [])])


_PARTLY: Final[Mapping[tuple[str, ...], Callable[[str], str]]] = {
    ("postgres", "dsn"): _dsn,
    ("postgres", "password_command"): _command,
    ("rabbitmq", "url"): redacted,
}
"""Secrets of which a part may be seen."""
