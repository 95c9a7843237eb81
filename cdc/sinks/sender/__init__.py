"""The base of sinks that send each event in a request of its own.

``sink`` has the class to subclass, ``destination`` its hooks, and ``session`` runs its
requests. ``batches`` tells the relay what is finished, and ``delays`` tells the
operator what is waiting.

The other modules are pure. ``key_queues`` keeps each key in order. ``scheduler`` and
``topic`` choose the next request, within three limits on load: ``pace`` (with
``tolerance`` and ``growth``) when some requests fail, ``outage`` when all of a topic's
do, and ``concurrency`` when they time out. ``rejection_rules`` says when to give up on
an event. Judge a change to any of these with ``tests/simulation``.
"""

from cdc.sinks.failures import Throttled
from cdc.sinks.sender.outage import OUTAGE_KEYS
from cdc.sinks.sender.scheduler import MAX_TOPICS
from cdc.sinks.sender.sink import Sender

__all__ = ["MAX_TOPICS", "OUTAGE_KEYS", "Sender", "Throttled"]
