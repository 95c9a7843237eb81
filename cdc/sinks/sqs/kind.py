"""Describes the SQS sink to the sink registry."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from cdc.sinks.interface import Naming
from cdc.sinks.kind import SinkKind
from cdc.sinks.sqs.settings import SqsSettings

if TYPE_CHECKING:
    from cdc.sinks.kind import OutboxNaming

_NEEDS_HEADERS: Final = "it is a Celery task: set CDC_OUTBOX__COLUMNS__HEADERS=headers"


def _naming(settings: SqsSettings, outbox: OutboxNaming) -> Naming:
    no_finished = "" if outbox.has_headers_column else _NEEDS_HEADERS
    return Naming(outbox.topic, settings.route.check_topic, no_finished)


KIND: Final = SinkKind(
    group="sqs",
    settings=SqsSettings,
    naming=_naming,
    location=SqsSettings.location,
)
