"""Subjects, the names of streams, and the versions of servers."""

import pytest

from walferry.jetstream.names import check_filter, check_name, check_subject, covers
from walferry.jetstream.versions import is_supported


@pytest.mark.parametrize("subject", ["outbox.event.order", "a", "a.$b.Zoë", "a/b-c"])
def test_ordinary_subject_is_accepted(subject):
    assert check_subject(subject) is None


@pytest.mark.parametrize(
    "subject",
    [
        *("", "a b", "a\tb", "a\r\nPUB b", "a\0", "a\ud800", "x" * 1025),
        *(".a", "a.", "a..b", "a.b*", "a.>.b", "$JS.API.STREAM.DELETE.a", "_INBOX.a"),
    ],
)
def test_subject_that_nats_would_misread_is_rejected(subject):
    assert check_subject(subject)
    assert check_filter(subject)


@pytest.mark.parametrize("subject", ["a.*", "a.>", "*.b.>", ">"])
def test_only_a_filter_may_have_wildcards(subject):
    assert check_filter(subject) is None
    assert check_subject(subject)


def test_name_is_one_token_and_a_file_name():
    assert check_name("Outbox_1-a") is None
    assert all(map(check_name, ["", "a.b", "a b", "*", "a>", "a/b", "a\\", "x" * 256]))


@pytest.mark.parametrize(
    ("pattern", "matched", "others"),
    [
        ("a.b", ["a.b"], ["a", "a.b.c", "a.*", "a.>", "A.b"]),
        ("a.*", ["a.b", "a.*"], ["a", "a.b.c", "a.>"]),
        ("a.>", ["a.b", "a.b.c", "a.*", "a.>"], ["a", "b.a", ">"]),
    ],
)
def test_pattern_covers_what_it_matches(pattern, matched, others):
    assert [one for one in matched + others if covers(pattern, one)] == matched


def test_versions_are_compared_as_numbers():
    assert all(map(is_supported, ["2.14.0", "2.100.1", "3.0.0-RC.1"]))
    assert not any(map(is_supported, ["2.9.25", "2.12.14", "0.0.0", ""]))
