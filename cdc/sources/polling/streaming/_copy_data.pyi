from cdc.sources.polling.queries.messages import Rows

def drain(
    libpq: tuple[int, ...],  # the addresses of PQgetCopyData and PQfreemem
    pgconn: int,
    rows: Rows,
    room: int,
    /,
) -> tuple[int, int]: ...
