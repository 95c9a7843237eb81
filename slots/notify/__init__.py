"""Tells people about alarms: through the log, chat, a pager or a missed heartbeat.

A process passes its current alarms to a ``Notifier``, which keeps a ``Ledger`` of what
each destination knows, and sends the difference.
"""

from slots.notify.changes import AlarmLog, AlarmSink

__all__ = ["AlarmLog", "AlarmSink"]
