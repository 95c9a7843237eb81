from cdc.sources.polling.messages import Rows

def drain(
    libpq: tuple[int, ...],  # the addresses of PQgetCopyData and PQfreemem
    pgconn: int,
    rows: Rows,
    room: int,
    /,
) -> tuple[int, int]: ...
