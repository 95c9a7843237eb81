"""What a team without Prometheus hears: a webhook, and a monitor of heartbeats."""

import time
from datetime import datetime
from itertools import pairwise

from tests.integration.slots.webhook_receiver import WebhookReceiver

ALARMS = {
    "WalferryEventsWait": "consumer",
    "WalferryNoLeader": "consumer",
    "WalferrySplitBrain": "split_brain",
    "WalferryRetentionStalled": "retention_stalled",
}
"""The alarm that stands for each Prometheus alert."""


class OnCall(WebhookReceiver):
    """Has the default delays of the alarms, divided by ``speedup``."""

    def __init__(self, speedup):
        super().__init__("on-call")
        self._allowed_silence_s = 300 / speedup
        self.settings = {
            "CDC_ALARMS__NOTIFY": self.url,
            "CDC_ALARMS__PAGE_AFTER_S": str(180 / speedup),
            "CDC_ALARMS__HEARTBEAT": self.url,
            "CDC_ALARMS__HEARTBEAT_INTERVAL_S": str(20 / speedup),
        }

    def raised(self, level, *, since):
        return [
            body
            for body in self.bodies
            if (body["state"], body["level"]) == ("raised", level)
            and datetime.fromisoformat(body["at"]).timestamp() >= since
        ]

    def open(self, level):
        """Name the alarms whose latest message raises them at this level."""
        latest = {body["alarm"]: (body["state"], body["level"]) for body in self.bodies}
        return {name for name, last in latest.items() if last == ("raised", level)}

    def missed_heartbeats(self, *, since):
        times = [since, *(at for at in self.heartbeats if at > since), time.time()]
        return any(b - a > self._allowed_silence_s for a, b in pairwise(times))
