"""The source's part of ``cdc check`` and ``cdc init``. Start at ``steps``."""
