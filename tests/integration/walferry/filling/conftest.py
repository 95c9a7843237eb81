"""Fixtures for a producer's database and a consumer's."""

from contextlib import ExitStack

import psycopg
import pytest

from tests.services.filling import ITEMS, Services
from walferry import Inbox
from walferry.outbox import create_table


@pytest.fixture
def services_of(source_of):
    """A factory that takes the arguments of ``source_of``."""
    with ExitStack() as stack:

        async def make(*version, **server):
            dsns = [(await source_of(*version, **server)).dsn for _ in range(2)]
            shop, search = (
                stack.enter_context(psycopg.connect(dsn, autocommit=True))
                for dsn in dsns
            )
            shop.execute(f"{create_table()}; {ITEMS}")
            search.execute(f"{Inbox.create_table()}; {ITEMS}")
            return Services(*dsns, shop, search)

        yield make


@pytest.fixture
async def services(services_of):
    return await services_of()
