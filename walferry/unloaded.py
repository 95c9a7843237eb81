"""Loads the columns that SQLAlchemy has expired in a payload's objects.

SQLAlchemy removes such a column from the object's ``__dict__``, and loads it at the
next access. But pydantic reads ``__dict__`` directly, so it would omit the column of a
SQLModel object without an error.

A deferred column of such an object stays out, because the application has chosen not to
load it. It may be a secret, or too large for the broker. A dataclass has every field.
"""

import sys
from collections import deque
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import fields, is_dataclass
from datetime import date, datetime
from decimal import Decimal
from functools import lru_cache
from types import NoneType
from typing import Any, Final
from uuid import UUID

from walferry.engines import as_in_flush
from walferry.outdated import outdated_columns

_SCALARS: Final = frozenset(
    {str, int, float, bool, NoneType, UUID, Decimal, date, datetime}
)


def load_nested(model: object) -> None:
    """Load the columns of each mapped object in what pydantic is about to dump."""
    if "sqlalchemy.orm" not in sys.modules:
        return
    seen, waiting = dict[int, object](), [model]
    while waiting:
        if id(value := waiting.pop()) not in seen:
            seen[id(value)] = value
            waiting += [one for one in _parts(value) if type(one) not in _SCALARS]


def _parts(value: Any) -> Iterable[object]:
    kind: type = type(value)
    if isinstance(value, (list, tuple, set, frozenset, deque)):
        return value
    if (dumped := _dumped_fields(kind)) is None:
        return value.values() if isinstance(value, Mapping) else ()
    names, computed = dumped
    load_columns(value, names)
    if hasattr(value, "__pydantic_extra__"):
        parts = [*map(vars(value).get, names), value.__pydantic_extra__]
    else:
        parts = [getattr(value, name, None) for name in names]
    if computed and "sqlmodel" in sys.modules:  # only then worth computing them twice
        parts += [getattr(value, name) for name in computed]
    return parts


@lru_cache(maxsize=1024)
def _dumped_fields(kind: type) -> tuple[list[str], list[str]] | None:
    """Return the stored and the computed fields of a model or dataclass."""
    declared = getattr(kind, "__pydantic_fields__", None)
    if declared is None and not is_dataclass(kind):
        return None
    declared = declared or {}
    names = [field.name for field in fields(kind)] if is_dataclass(kind) else declared
    methods = getattr(kind, "__pydantic_decorators__", None)
    return (
        [name for name in names if not (name in declared and declared[name].exclude)],
        list(methods.computed_fields) if methods else [],
    )


def dataclass_values(instance: Any) -> dict[str, object]:
    """Return its fields. ``asdict()`` would copy nested objects out of a session."""
    names = [field.name for field in fields(instance)]
    load_columns(instance, names)
    return {name: getattr(instance, name) for name in names}


def load_columns(instance: object, names: Sequence[str]) -> None:
    """Load these fields of a mapped object; raise ValueError unless they are final."""
    if (state := getattr(instance, "__dict__", {}).get("_sa_instance_state")) is None:
        return
    is_copy = state.obj() is not instance  # model_copy() shares the original's state
    missing = [
        name
        for name in names
        if name not in vars(instance) and _needs_query(instance, state, name)
    ]
    is_loaded = not missing or (not is_copy and _loads(instance, state, missing))
    if outdated := () if is_copy else outdated_columns(state):
        _refuse_outdated(instance, state, [name for name in names if name in outdated])
    if not is_loaded:
        raise ValueError(
            f"{type(instance).__name__} has not loaded {', '.join(missing)}, and cannot"
            f" do so here. First call session.refresh(it, {missing}), with await in an"
            " asynchronous session, and before you copy or delete the object, or close"
            " the session. Or pass a dictionary of only the fields that you need"
        )


def _refuse_outdated(instance: object, state: Any, names: list[str]) -> None:
    # pydantic omits what is not loaded, such as a deferred column.
    if names := [
        name
        for name in names
        if name in vars(instance) or state.pending or is_dataclass(instance)
    ]:
        add = "" if state.session else "session.add(it) and "
        raise ValueError(
            f"{type(instance).__name__} gets its {', '.join(names)} only from the next"
            f" flush. First call {add}session.flush(), with await in an asynchronous"
            " session; in a hook, use after_flush instead of before_flush. Or pass a"
            " dictionary of only the fields that you need"
        )


def _needs_query(instance: object, state: Any, name: str) -> bool:
    if (column := state.mapper.column_attrs.get(name)) is None:
        return False
    if column.deferred or name in state.callables:  # by the model, or by the query
        return is_dataclass(instance) and state.has_identity
    # The original of a copy may have loaded the column since.
    return name in state.expired_attributes or state.obj() is not instance


def _loads(instance: object, state: Any, names: Iterable[str]) -> bool:
    from sqlalchemy.exc import InvalidRequestError

    if state.session is None or (state.async_session and not _is_in_run_sync()):
        return False
    try:
        # A flush would lock the changed rows early, and a reader would not see them.
        for name in names:
            as_in_flush(state.session, getattr, instance, name)
    except InvalidRequestError, KeyError:  # the row is gone, or was rolled back
        return False
    return True


def _is_in_run_sync() -> bool:
    """Return whether an asynchronous session may block here, as in its event hooks."""
    return sys.modules["greenlet"].getcurrent().parent is not None
