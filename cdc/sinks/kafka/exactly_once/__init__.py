"""Exactly-once delivery: fence earlier producers, then read back what they wrote.

Start with ``takeover``. ``marker_watch`` records where its markers are.

Without a transaction coordinator, or the ACL on the transactional id, a running relay
waits and a starting one exits after CDC_STARTUP_TIMEOUT_S. Without ``Read`` on a topic,
or the library for its compression, only that topic's events wait. A broker that cannot
fence ends the relay with exit code 3.
"""
