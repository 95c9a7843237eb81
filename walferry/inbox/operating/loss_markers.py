"""How a loss is stored: as one of the consumer's ids, until an operator deletes it.

It thus needs no migration, reaches the other instances, and outlasts a restart. A
standby that is merely behind refuses the write, and so stops nobody.
"""

# ruff: noqa: S608 - statements are composed from constants

from typing import Final

from walferry.connections import Query, Steps
from walferry.inbox.operating.loss import MARKER, Loss, worst
from walferry.inbox.tables import FORCE_DURABLE_COMMIT, Store

IS_MARKER: Final = f"event_id IN ({', '.join(f"'{MARKER}{one}'" for one in Loss)})"
MARKED: Final = f"""ARRAY(
    SELECT substr(event_id, {len(MARKER) + 1}) FROM {{taken}}
    WHERE consumer = $1 AND {IS_MARKER}
)"""
"""An expression for the recorded losses of the consumer ``$1``."""

_RECORD: Final = f"""
INSERT INTO {{taken}} (consumer, event_id) VALUES ($1, $2)
ON CONFLICT DO NOTHING RETURNING {FORCE_DURABLE_COMMIT}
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
    yield Query(store.sql(_RECORD), (store.consumer, f"{MARKER}{loss}"))


def read(store: Store) -> Steps[Loss | None]:
    """Return the loss for which the consumer waits, if any."""
    [(losses,)] = yield Query(store.sql(f"SELECT {MARKED}"), (store.consumer,))
    return worst(losses)


def has_outbox() -> Steps[bool]:
    """Return whether the database seems to have an outbox.

    If so, it may have lost the changes that the lost events report, too.
    """
    return bool((yield Query(_HAS_OUTBOX))[0][0])
