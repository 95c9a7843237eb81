"""``cdc check`` and ``cdc init``. Start at ``check`` and ``init``."""
