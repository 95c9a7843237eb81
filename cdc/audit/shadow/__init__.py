"""``cdc audit --shadow``: compares another publisher's records with walferry's.

``comparison`` pairs rows with records, ``differences`` compares one pair, and
``report`` shows the result.
"""

from cdc.audit.shadow.comparison import shadow_audit

__all__ = ["shadow_audit"]
