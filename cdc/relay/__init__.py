"""The part of the relay that all sources share.

``docs/glossary.md`` defines *session*, *leader* and *term*. The leader's hold on the
relay's advisory lock is called a lease.

Start at ``pump``, which moves batches from a source to a sink. ``assembler`` builds
those batches, and ``checkpoint`` stores the position once they are acknowledged.
``pipeline`` connects and runs these parts, and ``config`` has the settings.
``session`` is one session, ``supervisor`` decides what follows when it ends, and
``context`` holds what the next one inherits. ``leadership`` and ``lock`` ensure that
one relay of a name publishes at a time, and ``standby`` is how the others wait.
"""
