"""A handler's annotations may name types that exist only for a type checker."""

from functools import partial

import psycopg
import pytest

from walferry import Inbox
from walferry.testing import make_message

pytestmark = pytest.mark.postgres


def optional(_connection: Unimported, _event: Unimported, _rate: int = 1): ...  # noqa: F821


class Billing:
    def bill(self, _connection: Unimported, _event: Unimported): ...  # noqa: F821

    __call__ = bill


@pytest.mark.parametrize(
    "handler",
    [optional, partial(optional, _rate=2), Billing().bill, Billing()],
    ids=["optional", "partial", "method", "object"],
)
async def test_annotations_are_not_evaluated(source_of, handler):
    source = await source_of("18", "pgoutput")
    with psycopg.connect(source.dsn, autocommit=True) as connection:
        connection.execute(Inbox.create_table())

        outcome = Inbox("billing").process(
            connection, make_message("OrderPlaced", {}), handler
        )

    assert str(outcome) == "applied"
