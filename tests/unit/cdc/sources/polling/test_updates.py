import pytest

from cdc.sources.polling.updates import Updates

BEFORE = Updates(rows=5, files=900, parts=7)


@pytest.mark.parametrize(
    ("changes", "is_update"),
    [
        pytest.param({}, False, id="nothing"),
        pytest.param({"rows": 6}, True, id="update"),
        pytest.param({"files": 901}, True, id="rewrite"),
        pytest.param({"rows": 0}, False, id="reset"),
        pytest.param({"rows": 2}, True, id="update after a reset"),
        pytest.param(
            {"rows": 2, "files": 0, "parts": 3}, False, id="partition dropped"
        ),
        pytest.param({"parts": 9}, False, id="partition added"),
        pytest.param({"rows": 6, "parts": 9}, True, id="partition added and update"),
    ],
)
def test_only_updates_and_rewrites_count(changes, is_update):
    assert BEFORE._replace(**changes).have_grown_since(BEFORE) is is_update


def test_stored_form_is_read_back():
    assert Updates.parse(str(BEFORE)) == BEFORE


def test_table_that_was_never_updated_or_rewritten_shows_no_sign():
    assert BEFORE.are_any
    assert not Updates(0, 0, 7).are_any
