"""Takes the leader lock, and checks the position against the server.

Start at ``lease``. ``state`` reads the server and the position without the lock.
"""
