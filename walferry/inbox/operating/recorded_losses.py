"""How a loss is stored: as one of the consumer's ids, until an operator deletes it.

It thus needs no migration, reaches the other instances, and outlasts a restart. A
standby that is merely behind refuses the write, and so stops nobody.

An operator's *acceptance* is such an id too. It covers the commits that the database
lacks, whether or not the consumer has noticed that yet. A backup may contain it, so it
names the server, the database and its own transaction, and is void in any copy. In the
database itself it lasts until Postgres restarts, so it also hides what that database
lacks when a consumer switches back to it from another.
"""

# ruff: noqa: S608 - statements are composed from constants

from typing import Final

from walferry.connections import Query, Steps
from walferry.inbox.operating.loss import LOSS_PREFIX, Loss, worst
from walferry.inbox.server import STARTED
from walferry.inbox.tables import FORCE_DURABLE_COMMIT, Store

LOST_COMMITS: Final = frozenset({Loss.BEHIND, Loss.NO_BOOKMARK})
"""What an acceptance covers. Kafka can delete records later, without any restore."""

IS_RESERVED: Final = f"pg_catalog.starts_with(event_id, '{LOSS_PREFIX}')"
"""Whether a row is a loss or an acceptance, and so no event."""
IS_LOSS: Final = f"event_id IN ({', '.join(f"'{LOSS_PREFIX}{one}'" for one in Loss)})"
RECORDED: Final = f"""ARRAY(
    SELECT substr(event_id, {len(LOSS_PREFIX) + 1}) FROM {{taken}}
    WHERE consumer = $1 AND {IS_LOSS}
)"""
"""An expression for the recorded losses of the consumer ``$1``."""

_RECORD: Final = f"""
INSERT INTO {{taken}} (consumer, event_id) VALUES ($1, $2)
ON CONFLICT DO NOTHING RETURNING {FORCE_DURABLE_COMMIT}
"""
_DELETE: Final = """
DELETE FROM {taken} WHERE consumer = $1 AND event_id = ANY (CAST($2 AS text[]))
"""
_ACCEPTED: Final = f"{LOSS_PREFIX}accepted"
_IS_ACCEPTANCE: Final = (
    f"consumer = $1 AND event_id > '{_ACCEPTED} ' AND event_id < '{_ACCEPTED}!'"
)
# The database's folder is named after its OID. Shared servers often hide pg_database.
_PLACE: Final = f"""'{_ACCEPTED}', {STARTED},
split_part(pg_catalog.pg_relation_filepath('pg_catalog.pg_class'), '/', -2)
"""
_ACCEPT: Final = f"""
WITH earlier AS (DELETE FROM {{taken}} WHERE {_IS_ACCEPTANCE})
INSERT INTO {{taken}} (consumer, event_id)
VALUES ($1, concat_ws(' ', {_PLACE}, CAST(pg_catalog.pg_current_xact_id() AS xid)))
RETURNING {FORCE_DURABLE_COMMIT}
"""
_IS_ACCEPTED: Final = f"""
SELECT true FROM {{taken}} AS t
WHERE {_IS_ACCEPTANCE} AND event_id = concat_ws(' ', {_PLACE}, t.xmin)
"""
# An application's own outbox can have any name, but mostly has Debezium's columns.
_HAS_OUTBOX: Final = """
SELECT EXISTS (
    SELECT FROM pg_catalog.pg_class AS c WHERE relkind IN ('r', 'p') AND (
        strpos(lower(relname), 'outbox') > 0 OR EXISTS (
            SELECT FROM pg_catalog.pg_attribute
            WHERE attrelid = c.oid AND attname = 'aggregateid'
        )
    )
)
"""


def record(store: Store, loss: Loss) -> Steps[None]:
    """Make every instance of the consumer wait."""
    yield Query(store.sql(_RECORD), (store.consumer, f"{LOSS_PREFIX}{loss}"))


def read(store: Store) -> Steps[Loss | None]:
    """Return the loss for which the consumer waits, if any."""
    [(losses,)] = yield Query(store.sql(f"SELECT {RECORDED}"), (store.consumer,))
    return worst(losses)


def accept(store: Store) -> Steps[None]:
    """Let the consumer go on in this database, whatever commits it lacks."""
    yield Query(store.sql(_ACCEPT), (store.consumer,))


def is_accepted(store: Store) -> Steps[bool]:
    """Return whether an operator has accepted this database as it is."""
    return bool((yield Query(store.sql(_IS_ACCEPTED), (store.consumer,))))


def delete_accepted(store: Store) -> Steps[None]:
    """Delete the losses that an instance recorded while the operator accepted them."""
    ids = [f"{LOSS_PREFIX}{loss}" for loss in LOST_COMMITS]
    yield Query(store.sql(_DELETE), (store.consumer, ids), has_rows=False)


def has_outbox() -> Steps[bool]:
    """Return whether the database seems to have an outbox.

    If so, it may have lost the changes that the lost events report, too.
    """
    return bool((yield Query(_HAS_OUTBOX))[0][0])
