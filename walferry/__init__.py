"""What a service imports: events into its transactions, and each event taken once.

Needs nothing but the caller's own driver.
"""

from walferry.errors import NoTransaction, PermanentError, TransientError, UsageError
from walferry.inbox import Inbox, Message
from walferry.outbox import emit

__all__ = [
    "Inbox",
    "Message",
    "NoTransaction",
    "PermanentError",
    "TransientError",
    "UsageError",
    "emit",
]
