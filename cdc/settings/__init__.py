"""The relay's settings. ``models`` defines them, and ``loading`` reads them.

In order of precedence: the environment, ``.env``, ``cdc.toml``, the defaults.
"""

from cdc.setting_types.values import column_names
from cdc.settings.loading import load_settings
from cdc.settings.models import Settings

__all__ = ["Settings", "column_names", "load_settings"]
