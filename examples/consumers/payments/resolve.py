"""Records what the provider says about a payment that worker.py has given up on."""

import os
import sys

import psycopg
from worker import settle  # type: ignore[import-not-found]

START_OVER = """
UPDATE payment SET state = 'new', first_sent_at = NULL, due_at = now()
WHERE key = %s AND state = 'unknown' AND first_sent_at <= now() - interval '23 hours'
"""

with psycopg.connect(os.environ["DATABASE_URL"], autocommit=True) as connection:
    match sys.argv[1:]:
        case [key, "paid" | "declined" as state]:
            if not settle(connection, key, state):
                sys.exit(f"nothing changed: {key} is no open payment")
        case [key, "missing"]:
            if not connection.execute(START_OVER, [key]).rowcount:
                sys.exit(f"nothing changed: no worker has given up on {key}")
        case _:
            sys.exit("usage: resolve.py KEY paid|declined|missing")
