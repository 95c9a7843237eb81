from cdc.wal.frames import Frame

def drain(
    libpq: tuple[int, ...],  # the addresses of PQgetCopyData and PQfreemem
    pgconn: int,
    frames: list[Frame],
    room: int,
    /,
) -> tuple[int, bytes | int, bytes | None]: ...
