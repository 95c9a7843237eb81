"""Generates the Helm chart's files/ folder, which makes the chart self-contained."""

import json
from pathlib import Path
from typing import Any, get_args
lazy from collections.abc import Iterator

from pydantic import BaseModel, SecretStr

from cdc.settings.models import Settings, setting_name
from walferry_base.redaction import SECRET_OPTIONS

DEPLOY = Path(__file__).parents[1]
FOLDER = DEPLOY / "helm" / "walferry" / "files"

# These have a secret type because they may contain a credential, but often have none.
_ADDRESSES_AND_COMMANDS = frozenset(
    {
        "CDC_POSTGRES__DSN",
        "CDC_POSTGRES__PASSWORD_COMMAND",
        "CDC_HTTP_SINK__URL",
        "CDC_NATS__URL",
        "CDC_RABBITMQ__URL",
        "CDC_REDIS__URL",
    }
)


def chart_files() -> dict[Path, str]:
    """Return the text that each file should have."""
    # Copies, because a symbolic link breaks when the chart's folder is copied.
    copied = [DEPLOY / "prometheus-alerts.yml", *DEPLOY.glob("grafana-*.json")]
    texts = {FOLDER / path.name: path.read_text("utf-8") for path in copied}
    names = set(secret_settings(Settings))
    secrets = {
        "generated": "from the types of the settings, by `make manifests`",
        "always": sorted(names - _ADDRESSES_AND_COMMANDS),
        "withCredentials": sorted(names & _ADDRESSES_AND_COMMANDS),
        "dsnOptions": sorted(SECRET_OPTIONS),
    }
    return texts | {FOLDER / "sensitive.json": json.dumps(secrets, indent=2) + "\n"}


def secret_settings(model: type[BaseModel], *path: str) -> Iterator[str]:
    """Yield the variable of each setting whose type is or contains ``SecretStr``."""
    for name, field in model.model_fields.items():
        kind = field.annotation
        if isinstance(kind, type) and issubclass(kind, BaseModel):
            yield from secret_settings(kind, *path, name)
        elif _has_secret(kind):
            yield setting_name((*path, name))


def _has_secret(kind: Any) -> bool:
    return kind is SecretStr or any(map(_has_secret, get_args(kind)))
