"""Catalog queries, and the SQL that walferry runs or suggests. Start at ``tables``."""
