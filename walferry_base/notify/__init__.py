"""Sends a notification or a heartbeat, whatever it is about.

Every URL is a secret, since anyone who has it can post. Messages and logs show only its
host, or the name of its service.
"""
