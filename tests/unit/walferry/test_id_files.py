"""A file of ids works as people save it, or the message names the cause."""

import pytest

from walferry import UsageError
from walferry.cli.id_files import misfits, read_ids

A, B = "01a14c52-3d0e-7c1b-9a57-6e2f8d41c7a3", "01a14c52-3d11-7e40-8b02-f5c19d7a6e38"


@pytest.fixture
def read(tmp_path):
    def read(data):
        (path := tmp_path / "bad.csv").write_bytes(data)
        return read_ids(str(path))

    return read


@pytest.mark.parametrize(
    "text",
    [
        f"{A}\n{B}",
        f"\ufeff{A}\r\n{B}\r\n",
        f"{A}\r{B}\r",
        f"\n {A}\t\n\n{B}\N{NO-BREAK SPACE}\n{A}\n",
        f"\ufeffID\r\n{A}\r\n{B}\r\n",
        f"event_id\n{A}\n{B}\n",
    ],
)
def test_file_is_read_as_it_is_saved(read, text):
    assert [*read(text.encode())] == [A, B]


def test_each_id_has_its_first_line(read):
    assert read(b"id\r\n\r\na\r\nb\r\na") == {"a": 3, "b": 4}


@pytest.mark.parametrize(
    ("data", "cause"),
    [
        (A.encode("utf-16"), "UTF-8"),
        (f"{A}\n".encode() + B.encode("utf-16-le"), "line 2 is UTF-16"),
        ("é".encode("cp1252"), "UTF-8"),
        (f"{A}\r\n\x1a".encode(), "line 2 has a Ctrl-Z"),
        (f"\ufeff{A}\n\ufeff{B}".encode(), "line 2 has the BOM"),
        (b"id\n\n", "empty"),
    ],
)
def test_unreadable_file_is_named_with_the_cause(read, data, cause):
    with pytest.raises(UsageError, match=f"bad.csv.*{cause}"):
        read(data)


def test_missing_file_is_named(tmp_path):
    with pytest.raises(UsageError, match=r"bad\.txt"):
        read_ids(str(tmp_path / "bad.txt"))


@pytest.mark.parametrize("known", [[], [A]])
@pytest.mark.parametrize(
    ("line", "cause"),
    [
        (B.upper(), "lower case"),
        (f'"{B}"', "quotation marks"),
        (f"{B},", "column"),
        (f"{B};OrderPaid", "column"),
        (f"{B}\tOrderPaid", "column"),
        (f"{B}\N{ZERO WIDTH SPACE}", "invisible"),
        ("order_event", "header row"),
        (B[:-1], "correct it"),
        (f"walferry-discarded-{B}", "delete"),
    ],
)
def test_line_that_no_uuid_can_match_is_named_with_its_remedy(known, line, cause):
    [(name, reason)] = misfits([B, line], known)

    assert name == line
    assert cause in reason


@pytest.mark.parametrize(
    ("known", "line", "fits"),
    [
        (["orders:1"], "orders:2", True),
        (["orders:1"], '"orders:2"', False),
        (["orders:1"], "orders:2,", False),
        (["orders:1"], B, False),
        (["orders:1"], "2", False),
        (["o100"], "1000", False),
        (["orders:1", A], "2", False),
        (["orders:1", "7"], "12", True),
        (["3fa9000000000001"], "4815162342108645", True),
        (["3fa9000000000001"], "102", False),
        (["orders, 1"], "orders, 2", True),
        ([A.upper()], B.upper(), True),
        ([A.upper()], B, False),
        (["0-test", A], B, True),
        (["0-test", A], B.upper(), False),
    ],
)
def test_inboxs_own_ids_decide_what_fits(known, line, fits):
    assert any(misfits([line], known)) != fits
