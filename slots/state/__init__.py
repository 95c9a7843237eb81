"""The model of replication slots and their diagnosis, without any I/O.

Start reading at ``slot.py``, which defines a *reading*: the state of all of a server's
slots at one instant. ``trend`` derives rates from successive readings, ``alarm_rules``
compares them with the thresholds in ``limits``, and ``causes`` explains why WAL is
retained. ``kinds`` lists the alarms.

To add an alarm:

1. Add its record to ``kinds``, with a headline, a scope and a default threshold. Raise
   its ``Finding`` where its ``Scope`` says; for a slot, that is ``alarm_rules``.
2. Add its rule to ``deploy/prometheus-alerts.yml``, and run ``make manifests``.
3. Explain its alert in ``docs/runbook.md``, under an anchor of that name. If it pages,
   list it in ``docs/alerting.md``.
4. A threshold also needs a field in ``Limits`` and in the relay's ``AlarmSettings``,
   its name in ``slots/cli/options.py``, and ``make docs``.

``tests/unit/slots`` fails for a list that omits it. The dashboards need no change.
"""

from slots.state.alarm_rules import (
    Diagnosis,
    Finding,
    diagnose,
    diagnoses,
    most_urgent,
    server_health,
)
from slots.state.causes import Cause, causes, describe_risk
from slots.state.kinds import Kind
from slots.state.limits import LIMIT_NAMES, Level, Limits, Threshold
from slots.state.slot import (
    Blocker,
    Reading,
    Server,
    Slot,
    WalStatus,
    Written,
    belongs_to_relay,
)
from slots.state.trend import (
    Budget,
    History,
    Trend,
    budget,
    is_replaced,
    time_to_loss_s,
)

__all__ = [
    "LIMIT_NAMES",
    "Blocker",
    "Budget",
    "Cause",
    "Diagnosis",
    "Finding",
    "History",
    "Kind",
    "Level",
    "Limits",
    "Reading",
    "Server",
    "Slot",
    "Threshold",
    "Trend",
    "WalStatus",
    "Written",
    "belongs_to_relay",
    "budget",
    "causes",
    "describe_risk",
    "diagnose",
    "diagnoses",
    "is_replaced",
    "most_urgent",
    "server_health",
    "time_to_loss_s",
]
