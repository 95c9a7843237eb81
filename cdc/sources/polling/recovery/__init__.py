"""Continues on another server, and publishes rows that no poll has read."""
