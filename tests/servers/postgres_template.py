"""Creates Postgres clusters by copying a template and changing its system identifier.

``initdb`` takes a second of CPU time, and the tests start hundreds of servers. It
therefore runs once per version and set of options, and its result is cached.
"""

import functools
import hashlib
import secrets
import struct
import sys
import time
lazy from collections.abc import Sequence
lazy from pathlib import Path

from aiokafka.record.util import calc_crc32c

from cdc.local import LocalPostgres
from cdc.local.downloads import cached
from cdc.local.postgres_data import initdb
from cdc.local.processes import run
lazy from cdc.local.os_user import Account

# The offset of XLogLongPageHeaderData.xlp_sysid in a WAL segment (xlog_internal.h).
_IDENTIFIER_IN_WAL = 24


def copy_cluster(
    programs: Path, options: Sequence[str], folder: Path, account: Account
) -> None:
    """Create a cluster equivalent to what initdb creates with these options."""

    def make(part: Path) -> None:
        initdb(programs, options, account.owns(part) / "data", account)

    made_by = repr((_release(programs), options, account))
    name = f"cluster-{hashlib.sha256(made_by.encode()).hexdigest()[:16]}"
    template = cached(name, make) / "data"
    # Runs as the current user: root preserves the owner, and any other user owns the
    # template.
    cheaply = ["--reflink=auto", "--sparse=always"] if sys.platform == "linux" else []
    run(["cp", "-Rp", *cheaply, str(template), str(folder)])
    set_identifier(folder, int(time.time()) << 32 | secrets.randbits(32))


class TemplatePostgres(LocalPostgres):
    """A ``LocalPostgres`` whose cluster is copied from a template."""

    make_cluster = staticmethod(copy_cluster)


def set_identifier(folder: Path, identifier: int) -> None:
    """Change a stopped cluster's system identifier, by which relays recognize it."""
    new = struct.pack("=Q", identifier)
    control = folder / "global" / "pg_control"
    content = control.read_bytes()
    checksum_at = _checksum_at(content)
    content = new + content[len(new) :]
    checksum = _checksum(content[:checksum_at])
    with control.open("r+b") as file:
        file.write(content[:checksum_at] + checksum)
    for segment in (folder / "pg_wal").glob("0*"):
        with segment.open("r+b") as file:
            file.seek(_IDENTIFIER_IN_WAL)
            file.write(new)


def _checksum_at(control: bytes) -> int:
    """Return the offset of the checksum, which follows the data that it covers."""
    for end in range(8, len(control) - 4, 4):
        if control[end : end + 4] == _checksum(control[:end]):
            return end
    raise ValueError("pg_control has no checksum")


def _checksum(content: bytes) -> bytes:
    return struct.pack("=I", calc_crc32c(content))  # Postgres uses CRC-32C, like Kafka


@functools.cache
def _release(programs: Path) -> str:
    return run([str(programs / "postgres"), "--version"])
