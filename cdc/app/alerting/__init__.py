"""Decides what a relay sends to ``CDC_ALARMS__NOTIFY`` and the heartbeat URL."""
