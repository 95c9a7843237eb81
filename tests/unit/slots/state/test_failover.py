"""A slot that a failover would lose is reported with the remedy for its server."""

import shlex

import pytest

from slots.state.failover import Standbys, failover_risk, patroni_remedy
from tests.unit.slots.readings import slot


@pytest.mark.parametrize(
    ("facts", "is_flagged", "remedy"),
    [
        ("", None, None),
        ("wants_flag", False, None),
        ("exist", None, "pg_failover_slots"),
        ("exist hold_slots", None, None),
        ("exist wants_flag", True, "sync_replication_slots = on"),
        ("exist wants_flag hold_slots", True, None),
        ("exist wants_flag hold_slots", False, "(FAILOVER true)"),
        ("exist has_patroni", False, "patronictl"),
        ("exist has_patroni hold_slots", False, None),
        ("exist has_patroni hold_slots", True, "(FAILOVER false)"),
        ("exist has_patroni hold_slots wants_flag", True, None),
    ],
)
def test_risk_and_remedy_depend_on_who_copies_slots(facts, is_flagged, remedy):
    names = ("wants_flag", "has_patroni", "exist", "hold_slots")
    standbys = Standbys(**{name: name in facts.split() for name in names})

    risk = failover_risk(slot(failover=is_flagged), standbys)

    assert risk is None if remedy is None else remedy in risk.remedy


def test_database_name_stays_one_value_in_the_patroni_command():
    command = patroni_remedy("walferry", "o'shop, eu", "pgoutput").partition(": ")[2]

    assert shlex.split(command)[-1] == (
        'slots.walferry={"type": "logical", "database": "o\'shop, eu",'
        ' "plugin": "pgoutput"}'
    )
