"""Sends each event as a request to one HTTP endpoint. Start at ``sink``."""
