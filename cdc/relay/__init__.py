"""The part of the relay that all sources share.

A session, here, is not a Postgres session but one attempt of the relay to connect,
become the leader and publish. The leader is the one relay of a name that holds the
advisory lock; its hold on that lock is called a lease.

Start at ``pump``, which moves batches from a source to a sink. ``assembler`` builds
those batches, and ``checkpoint`` stores the position once they are acknowledged.
``pipeline`` runs the pump and the checkpoints together; ``config`` has the settings.
``session`` is one session, and ``supervisor`` decides what follows when it ends.
``leadership`` and ``lock`` ensure that one relay of a name publishes at a time, and
``standby`` is how the others wait.
"""
