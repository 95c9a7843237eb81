"""Runs the shop on servers of its own, kills its programs and Redis, and counts.

Usage: run.py [ORDERS]
"""

import json
import os
import signal
import sys
import tempfile
import time
import urllib.request
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, nullcontext
from itertools import cycle
from pathlib import Path
from typing import Final
lazy from collections.abc import Iterator, Mapping

import psycopg

from cdc.local import LocalPostgres, LocalRedis, PortLease
from cdc.local.ports import is_listening
from cdc.local.processes import Program, run

HERE: Final = Path(__file__).parent
BIN: Final = Path(sys.executable).parent
VICTIMS: Final = ("relay", "billing", "Redis", "web")
PARTS: Final = len(VICTIMS) + 1
MOST_IN_PART: Final = 500
READY_S: Final = 60.0
ARRIVED_S: Final = 120.0

COUNT: Final = """
SELECT (SELECT count(*) FROM shop_order),
       i.all, i.different, r.all, r.different
  FROM (SELECT count(*) AS all, count(DISTINCT order_id) AS different
          FROM shop_invoice) AS i,
       (SELECT count(*) AS all, count(DISTINCT order_id) AS different
          FROM shop_receipt) AS r
"""


class Shop:
    """The shop's four programs, each of which can be killed and started again."""

    def __init__(self, environment: Mapping[str, str], port: int, folder: Path) -> None:
        self._environment = environment
        self._folder = folder
        self._port = port
        python = str(BIN / "python")
        self._commands = {
            "web": [
                python,
                "manage.py",
                "runserver",
                "--noreload",
                f"127.0.0.1:{port}",
            ],
            "relay": [python, "manage.py", "runrelay"],
            "worker": [str(BIN / "celery"), "-A", "shop", "worker", "--pool", "solo"],
            "billing": [python, "manage.py", "bill"],
        }
        self._running: dict[str, Program] = {}

    def start(self, name: str) -> None:
        """Start one of the programs."""
        self._running[name] = Program(
            self._commands[name],
            log=self._folder / f"{name}.log",
            cwd=HERE,
            environment=self._environment,
        )
        if name == "web":
            self._running[name].wait_ready(lambda: is_listening(self._port), READY_S)

    def start_all(self) -> None:
        """Start them, and wait until the shop takes orders."""
        for name in self._commands:
            self.start(name)

    def kill(self, name: str) -> None:
        """End a program as a crash would, and start it again."""
        self._running[name].kill()
        self.start(name)

    def stop(self, *names: str) -> None:
        """Stop the named programs, or else all of them, the orderly way."""
        programs = [self._running[name] for name in names or self._running]
        for program in programs:
            program.send(signal.SIGTERM)
        for program in programs:
            program.wait_end(READY_S)

    def order(self, number: int) -> None:
        """Place an order, as a customer's browser does."""
        order = {
            "customer": f"customer-{number}@example.com",
            "total": number % 90 + 10,
        }
        request = urllib.request.Request(
            f"http://127.0.0.1:{self._port}/orders", json.dumps(order).encode()
        )
        urllib.request.urlopen(request, timeout=READY_S).close()


def main(orders: int) -> int:
    """Run it; return 0 when each order has one invoice and one receipt."""
    say("starting Postgres and Redis")
    with (
        tempfile.TemporaryDirectory(prefix="walferry-shop-") as folder,
        LocalPostgres("18") as postgres,
        LocalRedis() as redis,
        PortLease() as port,
    ):
        environment = {"SHOP_DATABASE": postgres.dsn(), "SHOP_BROKER": redis.url}
        python = str(BIN / "python")
        run([python, "manage.py", "migrate"], cwd=HERE, environment=environment)
        shop = Shop(environment, port.port, Path(folder))
        shop.start_all()
        place(shop, redis, orders)
        counted = wait(postgres.dsn(), orders)
        shop.stop()
    placed, invoices, billed, receipts, thanked = counted
    say(
        f"{placed} orders: {invoices} invoices, {receipts} receipts,"
        f" {2 * placed - billed - thanked} missing,"
        f" {invoices - billed + receipts - thanked} twice"
    )
    return 0 if (placed, invoices, billed, receipts, thanked) == (orders,) * 5 else 1


def place(shop: Shop, redis: LocalRedis, orders: int) -> None:
    """Place all orders, and kill something after each part of them."""
    say(f"placing {orders} orders")
    part = min(-(-orders // PARTS), MOST_IN_PART)
    victims = cycle(VICTIMS)
    with ThreadPoolExecutor(4) as customers:
        for first in range(0, orders, part):
            numbers = range(first, min(first + part, orders))
            with crash(next(victims), shop, redis) if first else nullcontext():
                list(customers.map(shop.order, numbers))


@contextmanager
def crash(victim: str, shop: Shop, redis: LocalRedis) -> Iterator[None]:
    """Kill a program and restart it, or keep Redis down during the block."""
    say(f"killing {victim}")
    if victim != "Redis":
        shop.kill(victim)
        yield
        return
    # A Celery worker pops a task before it records it as unacknowledged. A crash of the
    # worker or of Redis in between loses the task, which no sender can prevent.
    shop.stop("worker")
    redis.kill()
    yield
    redis.start()
    shop.start("worker")


def wait(dsn: str, orders: int) -> tuple[int, ...]:
    """Wait until everything has arrived, or for long enough; return the counts."""
    deadline = time.monotonic() + ARRIVED_S
    with psycopg.connect(dsn, autocommit=True) as connection:
        while True:
            counted = connection.execute(COUNT).fetchone() or ()
            if min(counted) >= orders or time.monotonic() > deadline:
                return counted
            time.sleep(0.2)


def say(text: str) -> None:
    """Print a line at once."""
    print(f"shop: {text}", flush=True)  # noqa: T201


if __name__ == "__main__":
    os.environ.pop("DJANGO_SETTINGS_MODULE", None)
    sys.exit(main(int(sys.argv[1]) if len(sys.argv) > 1 else 400))
