"""Reads what a slot still holds, without streaming it."""
