"""Sends stored payments until the provider gives a definite answer.

Install httpx, and adapt charge() to your provider. Run one or more instances, under a
supervisor that restarts them. See docs/external-effects.md.
"""
# ruff: noqa: T201

import os
import time
from uuid import UUID, uuid5

import httpx
import psycopg

from walferry import emit

CLAIM = """
UPDATE payment SET state = 'unknown', due_at = now() + interval '1 minute',
    first_sent_at = coalesce(first_sent_at, now())
WHERE key = (
    SELECT key FROM payment WHERE state IN ('new', 'unknown') AND due_at <= now()
        AND coalesce(first_sent_at, now()) > now() - interval '23 hours'
    ORDER BY due_at LIMIT 1 FOR UPDATE SKIP LOCKED
)
RETURNING key::text, order_id, cents
"""
SETTLE = """
UPDATE payment SET state = %s WHERE key = %s AND state IN ('new', 'unknown')
RETURNING order_id
"""


def charge(key: str, order: str, cents: int) -> str | None:
    """Return the provider's definite answer, or None."""
    try:
        response = httpx.post(
            os.environ["PAYMENTS_URL"],
            headers={"Idempotency-Key": key},
            json={"order": order, "cents": cents},
            timeout=10,
        )
    except httpx.RequestError as error:
        print(key, repr(error), flush=True)
        return None
    print(key, response.status_code, flush=True)
    return {200: "paid", 402: "declined"}.get(response.status_code)


def settle(connection: psycopg.Connection, key: str, state: str) -> bool:
    """Store and emit a payment's outcome; return False if it already had one."""
    with connection.transaction():
        if row := connection.execute(SETTLE, [state, key]).fetchone():
            payload = {"payment": key, "state": state}
            event = "payment", row[0], "PaymentSettled", payload
            # The same id after a restore, so that a repeat is a duplicate.
            emit(connection, *event, event_id=uuid5(UUID(key), "settled"))
    return row is not None


if __name__ == "__main__":
    with psycopg.connect(os.environ["DATABASE_URL"], autocommit=True) as connection:
        while True:
            payment = connection.execute(CLAIM).fetchone()
            if payment is None:
                time.sleep(1)
            elif state := charge(*payment):
                settle(connection, payment[0], state)
