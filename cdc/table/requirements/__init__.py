"""Checks and creates what every source needs in Postgres. Start at ``check``."""
