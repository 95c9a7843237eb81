"""Takes the leader lock, and checks the position against the server. See ``lease``."""
