"""Builds a relay from its settings, and runs it as a service or for a command.

Start at ``service``, which implements ``cdc run``; ``reports`` has what it says about
itself. ``status``, ``audit``, ``trace``, ``prune`` and ``parked`` run the commands of
those names, and ``erasure`` runs ``cdc erase``.
"""
