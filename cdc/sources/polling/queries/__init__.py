"""Polls, and the SQL that records them and selects their rows. Start at ``poll``."""
