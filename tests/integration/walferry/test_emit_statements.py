"""What ``emit()`` sends on a new connection, as the server has logged it."""

import pytest
from django.db import transaction

from tests.services.transactions import opened
from walferry import emit

pytestmark = pytest.mark.postgres


def statements_of_emit(connection, driver):
    logged = []
    driver.execute("SET log_statement = 'all'; SET client_min_messages = log")
    driver.add_notice_handler(lambda notice: logged.append(notice.message_primary))
    emit(connection, "order", 1, "Placed", {"total": 12}, headers={"tenant": "a"})
    return list(logged)


async def test_new_connection_reads_the_catalog_once(database):
    async with opened("psycopg", database.dsn) as connection:
        counts = [len(statements_of_emit(connection, connection)) for _ in range(2)]

    assert counts == [2, 1]


async def test_later_django_request_sends_one_plain_insert(database):
    async with opened("Django", database.dsn, begin=False) as connection:
        for _request in range(2):
            with transaction.atomic(connection.alias):
                sent = statements_of_emit(connection, connection.connection)
            connection.close()

    (insert,) = sent
    assert "SELECT" not in insert
