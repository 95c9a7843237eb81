"""Builds a relay from its settings, and runs it as a service or for a command.

Start at ``service``, which implements ``cdc run``. ``status``, ``audit``, ``trace``,
``prune`` and ``parked`` run the commands of those names.
"""
