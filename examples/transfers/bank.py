"""Emits both halves of a transfer as one event, which consumer.py applies as a unit.

The key is the ledger, which all events of both accounts share. Keyed by the payer, a
transfer could be overtaken by the payee's next event, which spends that money.

If a unit is too large for one event, emit it in parts: in one transaction, with one
key, on a topic without compaction. Put a batch id and the number of parts into each,
and let the handler store the parts until it has them all.

Do not collect a transaction across partitions by the headers ``cdc.xid`` and
``cdc.last``. Later events overtake it meanwhile, and it may never complete, because its
tasks go elsewhere and recovered events lack those headers.
"""

from psycopg import Connection

from walferry import emit


def transfer(
    connection: Connection, ledger: str, payer: str, payee: str, cents: int
) -> None:
    """Move money between two accounts of a ledger."""
    with connection.transaction():
        connection.execute("SELECT FROM ledger WHERE id = %s FOR UPDATE", [ledger])
        _book(connection, payer, -cents)
        _book(connection, payee, cents)
        payload = {"payer": payer, "payee": payee, "cents": cents}
        emit(connection, "ledger", ledger, "Transferred", payload)


def _book(connection: Connection, account: str, cents: int) -> None:
    """Change a balance. A check constraint on the table refuses an overdraft."""
    connection.execute(
        "INSERT INTO account VALUES (%s, 0) ON CONFLICT DO NOTHING", [account]
    )
    connection.execute(
        "UPDATE account SET cents = cents + %s WHERE account = %s", [cents, account]
    )
