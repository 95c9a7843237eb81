"""What a run needs from Postgres: tested, demanded at the start, made."""
