"""The list of sources. It lies below the settings and the commands, which need it."""

from __future__ import annotations

import enum


class SourceName(enum.StrEnum):
    """The values of ``CDC_SOURCE``, starting with the default.

    Each is a folder in ``sources/``, whose module ``kind`` defines ``KIND``.
    """

    SLOT = "slot"
    POLLING = "polling"
