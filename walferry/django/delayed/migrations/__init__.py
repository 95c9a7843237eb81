"""The migrations of the table for delayed events."""
