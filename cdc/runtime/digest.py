"""The short hash by which relays compare their settings."""

import hashlib


def digest_of(text: str) -> int:
    """Return a digest that fits a Postgres ``int4`` and is not negative."""
    digest = hashlib.sha256(text.encode(errors="surrogateescape")).digest()
    return int.from_bytes(digest[:4], "big") >> 1
