"""Finds the columns of a SQLAlchemy object that its next flush will change.

After ``ticket.agent = other``, ``ticket.agent_id`` keeps its old value until the flush,
and so does a column with ``onupdate``. A new object still lacks its id and defaults. An
event with these values would contradict the row that is committed with it.

A list without ``back_populates`` leaves no mark on its members. Finding it would take a
search of the whole session for each object, so such a change goes unnoticed.
"""

from collections.abc import Iterator
from typing import Any

from walferry.private_names import private


def outdated_columns(state: Any) -> set[str]:
    """Return the attributes to which the flush will give another value; no query."""
    session = state.session
    deleted = private(session, "_deleted", "SQLAlchemy") if session else {}
    # A change to the parent reaches the child, too.
    has_changes = session and (deleted or session.identity_map.check_modified())
    may_change = state.modified or state.pending or has_changes
    if not may_change or state in deleted or state.was_deleted:
        return set()
    names = set(_foreign_keys(state, deleted))
    if state.pending:
        names.update(_set_by_insert(state))
    elif session and (names or state.modified):
        names.update(_set_by_update(state, has_new_key=bool(names)))
    return set() if names and session and _is_writing(session) else names


def _is_writing(session: Any) -> bool:
    """Return whether a flush has begun. Its hooks see written objects as changed."""
    transaction = private(session, "_transaction", "SQLAlchemy")
    return transaction is not None and transaction.origin.name == "SUBTRANSACTION"


def _columns(mapper: Any) -> Iterator[tuple[str, Any]]:
    for attribute in mapper.column_attrs:
        for column in attribute.columns:
            if hasattr(column, "server_default"):  # or else it is an SQL expression
                yield attribute.key, column


def _set_by_insert(state: Any) -> Iterator[str]:
    for name, column in _columns(state.mapper):
        has_default = column.default is not None or column.server_default is not None
        if _is_counted(column, state.mapper) or (
            (has_default or column.primary_key) and _is_unset(state, name)
        ):
            yield name


def _is_unset(state: Any, name: str) -> bool:
    # A mapped dataclass keeps a default out of __dict__. A rollback can leave a column
    # expired, and reading it would then look for a row that does not exist.
    return name in state.expired_attributes or getattr(state.obj(), name) is None


def _set_by_update(state: Any, *, has_new_key: bool) -> list[str]:
    mapper = state.mapper
    automatic = [
        name
        for name, column in _columns(mapper)
        if column.onupdate is not None
        or column.server_onupdate is not None
        or _is_counted(column, mapper)
    ]
    if not automatic:
        return []
    assigned = {
        name
        for name in state.committed_state
        if name in mapper.column_attrs and state.attrs[name].history.has_changes()
    }
    is_updated = assigned or has_new_key
    return [name for name in automatic if is_updated and name not in assigned]


def _is_counted(column: Any, mapper: Any) -> bool:
    return column is mapper.version_id_col and mapper.version_id_generator is not False


def _foreign_keys(state: Any, deleted: Any) -> Iterator[str]:
    for link in state.mapper.relationships:
        if link.direction.name != "MANYTOONE" or link.viewonly:
            continue
        added, _, removed = state.attrs[link.key].history
        for theirs, own in link.synchronize_pairs:
            if added or removed:
                parent = getattr(added and added[0], "_sa_instance_state", None)
                is_outdated = _differs(state, own, parent, theirs)
            else:
                is_outdated = state.persistent and _loses_parent(state, link, deleted)
            if is_outdated:
                yield _name(state, own)


def _differs(state: Any, own: Any, parent: Any, theirs: Any) -> bool:
    """Return whether a foreign key is not yet that of the newly assigned parent."""
    wanted = None if parent is None else _value(parent, theirs)
    is_unknown = wanted is None and parent is not None and parent.session is not None
    return is_unknown or _value(state, own) != wanted


def _loses_parent(state: Any, link: Any, deleted: Any) -> bool:
    """Return whether the flush deletes the stored row's parent, or changes its key."""
    stored = {}
    for theirs, own in link.synchronize_pairs:
        if not (old := state.attrs[_name(state, own)].history.non_added()):
            return any(one.mapper.isa(link.mapper) for one in deleted)  # it may be any
        stored[theirs] = old[0]
    key = [stored.get(column) for column in link.mapper.primary_key]
    identity = link.mapper.identity_key_from_primary_key(key)
    if (found := state.session.identity_map.get(identity)) is None:
        return False
    parent = vars(found)["_sa_instance_state"]
    return parent in deleted or any(
        _value(parent, theirs) not in (value, None) for theirs, value in stored.items()
    )


def _name(state: Any, column: Any) -> str:
    return str(state.mapper.get_property_by_column(column).key)


def _value(state: Any, column: Any) -> object:
    """Return a column's value, or None if that would take a query."""
    # The primary key is still known after a commit has expired the object.
    names = (_name(state, one) for one in state.mapper.primary_key)
    known = dict(zip(names, state.identity or (), strict=False)) | state.dict
    return known.get(_name(state, column))
