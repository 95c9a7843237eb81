"""The hosts of a DSN, and which of them is an old primary."""

from dataclasses import replace

import pytest

from cdc.relay.health import Evidence, assess
from slots.state import Kind, Level
from walferry_base.split_brain import (
    Host,
    Primary,
    ReadOnly,
    SplitBrain,
    listed_hosts,
    retired,
    superseded,
)


def primary(name, timeline, system_id="1"):
    return Primary(Host(name, "", "5432"), system_id, timeline, started=name)


@pytest.mark.parametrize(
    ("options", "hosts"),
    [
        ({}, ["local socket:5432"]),
        ({"host": "a,b", "port": 6432}, ["a:6432", "b:6432"]),
        ({"host": "a,b", "port": "1,"}, ["a:1", "b:5432"]),
        ({"hostaddr": "127.0.0.1,127.0.0.2"}, ["127.0.0.1:5432", "127.0.0.2:5432"]),
        ({"host": "a,b", "port": "1,2,3"}, []),
        ({"host": "a,b", "hostaddr": "127.0.0.1"}, []),
    ],
)
def test_lists_are_paired_as_by_libpq(options, hosts):
    assert [str(host) for host in listed_hosts(options)] == hosts


def test_newest_timeline_of_a_cluster_supersedes_the_others():
    a, b, c = primary("a", 1), primary("b", 3), primary("c", 2)

    found = superseded([a, b, c, primary("upgraded", 1, system_id="2")])

    assert list(found.values()) == [(a, b), (c, b)]


def test_equal_timelines_give_no_reason_to_choose():
    assert not superseded([primary("a", 2), primary("b", 2)])


def test_alarm_names_only_the_old_primary_in_its_remedy():
    split = SplitBrain(primary("db1", 1), primary("db2", 2))

    (alarm,) = assess(Evidence(state="streaming", split_brains=[split])).own_alarms

    assert (alarm.kind, alarm.level) == (Kind.SPLIT_BRAIN, Level.CRITICAL)
    assert "db1" in alarm.remedy
    assert "db2" not in alarm.remedy


def test_read_only_primary_is_retired_only_in_favour_of_a_writable_one():
    blue = replace(primary("blue", 1), read_only=ReadOnly.DATABASE)
    green = primary("green", 1, system_id="2")

    assert retired([blue, green]) == {blue: green}
    assert retired([blue]) == retired([green, primary("other", 1)]) == retired([]) == {}
