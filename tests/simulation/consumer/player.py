"""Plays plans in a process of its own, with a database of its own.

That process replaces the product's clocks for good. It also has a fixed hash seed,
because the product iterates over sets of partitions.
"""

import logging
import os
import pickle
import subprocess
import sys
import uuid
from contextlib import contextmanager
from pathlib import Path

import psycopg
from psycopg.conninfo import make_conninfo

lazy from cdc.local import LocalPostgres
lazy from tests.simulation.consumer import driver, history, runtime, trace
lazy from tests.simulation.consumer.postgres import Postgres

ROOT = Path(__file__).parents[3]


@contextmanager
def server():
    """Yield the address of the tests' Postgres, and start one unless it is given."""
    if dsn := os.environ.get("WALFERRY_TEST_PG18_DSN"):
        yield dsn
        return
    with LocalPostgres(settings={"fsync": "off", "autovacuum": "off"}) as postgres:
        yield postgres.dsn()


@contextmanager
def _new_database(dsn):
    name = f"simulation_{uuid.uuid4().hex}"
    with psycopg.connect(dsn, autocommit=True) as connection:
        connection.execute(f"CREATE DATABASE {name}")
        try:
            yield make_conninfo(dsn, dbname=name)
        finally:
            connection.execute(f"DROP DATABASE {name} (FORCE)")


@contextmanager
def player(server_dsn, root=ROOT):
    """Yield a function that returns a plan's outcome, with the code in ``root``."""

    def play(plan, *, with_trace=False):
        _send((plan, with_trace), process.stdin)
        try:
            return pickle.load(process.stdout)  # noqa: S301
        except EOFError:
            raise RuntimeError(f"the simulation failed at seed {plan.seed}") from None

    with (
        _new_database(server_dsn) as dsn,
        subprocess.Popen(
            [sys.executable, "-m", __name__, dsn],
            cwd=root,
            env=os.environ | {"PYTHONHASHSEED": "0"},
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
        ) as process,
    ):
        try:
            yield play
        finally:
            process.kill()


def _send(value, pipe):
    pickle.dump(value, pipe)
    pipe.flush()


def _serve(dsn):
    runtime.install()
    driver.install()
    logging.basicConfig(handlers=[trace.LogToTrace()])
    postgres = Postgres(dsn)
    while sys.stdin.buffer.peek():
        plan, with_trace = pickle.load(sys.stdin.buffer)  # noqa: S301
        logging.disable(logging.NOTSET if with_trace else logging.CRITICAL)
        outcome = history.play(plan, postgres)
        outcome.trace = trace.lines() if with_trace else []
        _send(outcome, sys.stdout.buffer)


if __name__ == "__main__":
    _serve(sys.argv[1])
