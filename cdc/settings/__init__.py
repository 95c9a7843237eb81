"""The relay's settings. ``models`` defines them, and ``loading`` reads them.

In order of precedence: the environment, ``.env``, ``cdc.toml``, the defaults.

To add a setting:

1. Add a ``Field`` with a default and a description to its group, in ``models`` or in a
   sink's ``settings`` module. Reuse a type from ``cdc/setting_types/values.py``, put
   the unit in the name, and make a secret a ``SecretStr``.
2. For the relay, add a field to ``RelayConfig`` and fill it in ``cdc/wiring.py``.
   ``cdc.app`` and a ``SourceKind`` read the settings directly, and a sink gets its
   group in ``from_settings``. A Kafka connection option goes into
   ``cdc/sinks/kafka/client/options.py``.
3. If Debezium has an equivalent, import it in ``cdc.setup.debezium``.
4. Run ``make docs``, and for a secret ``make manifests``.

The variable, the key in ``cdc.toml`` and ``cdc config`` need no change.
"""

from cdc.setting_types.values import column_names
from cdc.settings.loading import load_settings
from cdc.settings.models import Settings

__all__ = ["Settings", "column_names", "load_settings"]
