"""The management commands, which run the relay with the project's settings."""
