"""The spool returns what it was given, and keeps little of it in memory."""

import errno
import sys
import tempfile
import tracemalloc
from contextlib import closing
from itertools import chain

import pytest

from cdc.sources.slot.streaming.spool import BUFFER_BYTES, TMPFS_BYTES, Spool


@pytest.fixture
def spool():
    with closing(Spool()) as empty:
        yield empty


def message(xid, number):
    return bytes([xid, number]) * 5000


def test_open_transactions_share_one_buffer(spool):
    tracemalloc.start()
    try:
        for number in range(30):
            for xid in range(100):
                spool.append(xid, [message(xid, number)])
        _, peak_bytes = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()

    assert peak_bytes < 2 * BUFFER_BYTES
    for xid in range(100):
        assert list(chain(*spool.chunks(xid))) == [message(xid, n) for n in range(30)]


def test_only_a_full_buffer_needs_a_folder(spool, monkeypatch, tmp_path):
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path / "missing"))
    spool.append(1, [bytes(BUFFER_BYTES)])
    spool.discard(1)
    spool.append(2, [bytes(BUFFER_BYTES)])

    with pytest.raises(FileNotFoundError):
        spool.append(3, [b"x"])


@pytest.mark.skipif(sys.platform != "linux", reason="tmpfs")
def test_use_of_a_tmpfs_is_limited(spool, monkeypatch):
    monkeypatch.setattr(tempfile, "tempdir", "/dev/shm")  # noqa: S108
    spool.append(1, [bytes(2 * BUFFER_BYTES)])

    with pytest.raises(OSError, check=lambda error: error.errno == errno.ENOSPC):
        spool.append(2, [bytes(TMPFS_BYTES - BUFFER_BYTES)])
