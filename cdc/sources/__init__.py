"""The sources of events: a replication slot, and polling.

``kind`` defines what a source provides, and ``registry`` loads the one that
``CDC_SOURCE`` names. Sources do not import each other; only ``switch``, which moves a
relay between them, knows both. Each source is a folder with the same layout:

- ``kind``: its subclass of ``SourceKind``, named ``KIND``.
- ``streaming``: one session of ``cdc run``. That is a subclass of ``Session``, which
  passes its ``SourceParts`` to the shared pipeline.
- ``verification``: ``state`` reads the server and the position, and ``lease`` holds the
  relay's lock. The checks before a session starts are here too.
- ``setup``: its part of ``cdc check`` and ``cdc init``.
- ``recovery``: the diagnosis and the steps of ``cdc recover``.
- ``queries``: SQL that the others share.
- ``watch``, ``probe`` and ``destroy``: its alarms; read-only queries for status, audit,
  trace and prune; and its part of ``cdc destroy``.

To add a source:

1. Create such a folder.
2. Add its name to ``cdc/setting_types/source_names.py``, and to the contracts in
   ``.importlinter``. A test checks which other modules import a source.
3. If it has settings, add their group to ``cdc/settings/models.py``, which lies below
   the sources. Its ``SourceKind`` reads them from ``self.settings``.
4. Say in ``switch`` how a relay moves to and from it; the type check fails until you
   do. A handover depends on both sources, so it is not part of the interface.
"""
