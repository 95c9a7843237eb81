"""The part of the relay that all sources share.

A *session* is one attempt to connect, become the leader and publish; any failure ends
it. The leader's hold on the relay's advisory lock is called a *lease*. The *term* in
the stored position increases with each session that leads, and with each command that
changes the position. The *window* is the events that the sink has yet to acknowledge.

Start at ``pump``, which moves batches from a source to a sink. ``assembler`` builds
those batches, and ``checkpoint`` stores the position once they are acknowledged.
``pipeline`` connects and runs these parts, and ``config`` has the settings.
``session`` is one session, ``supervisor`` decides what follows when it ends, and
``context`` holds what the next one inherits. ``leadership`` and ``lock`` ensure that
one relay of a name publishes at a time, and ``standby`` is how the others wait.

A session and its parts get their dependencies through their constructors. A command
that publishes a backlog, such as ``cdc switch``, runs the same sessions with an
argument that says where to stop (``draining``).
"""
