"""Translates aiokafka's exceptions into walferry's errors."""

from __future__ import annotations

import ssl
from typing import Final

from aiokafka import errors as kafka_errors

import cdc.sinks.kafka.client.protocol  # noqa: F401 - adds the codes that the library lacks
from cdc.errors import (
    CdcError,
    RequirementMissing,
    SinkDenied,
    SinkUnavailable,
    SinkUncertain,
)

TOO_LARGE: Final = (
    kafka_errors.MessageSizeTooLargeError,
    kafka_errors.RecordListTooLargeError,
)
_DENIED: Final = (
    kafka_errors.TopicAuthorizationFailedError,
    kafka_errors.ClusterAuthorizationFailedError,
    kafka_errors.GroupAuthorizationFailedError,
    kafka_errors.TransactionalIdAuthorizationFailed,
    kafka_errors.AuthenticationFailedError,
    kafka_errors.AuthenticationMethodNotSupported,
    kafka_errors.SaslAuthenticationFailed,
    kafka_errors.UnsupportedSaslMechanismError,
    kafka_errors.IllegalSaslStateError,
    kafka_errors.SecurityDisabled,
    # An OSError as well, so it is asked for before those.
    ssl.SSLError,
)


COMPRESSION_REMEDY: Final = "pip install 'walferry[compression]'"


THROTTLED: Final = frozenset({44, 89})
"""Event Hubs throttles with POLICY_VIOLATION, which Kafka never returns to Produce."""


_AWAY: Final = (
    kafka_errors.KafkaConnectionError,
    kafka_errors.KafkaTimeoutError,
    kafka_errors.NodeNotReadyError,
    kafka_errors.NoBrokersAvailable,
    OSError,
    TimeoutError,
)


class Superseded(SinkUncertain):
    """A later start of this relay publishes to the same cluster."""

    hint = (
        "none needed if it is this relay's standby; otherwise give each relay its own"
        " CDC_NAME"
    )


class AppendUnproven(SinkUncertain):
    """After the fence, a broker's response does not fit a new append."""

    hint = "none needed: the partition is read back, and missing events are resent"


class FenceUnsupported(SinkDenied):
    """The cluster cannot fence producers the way Apache Kafka does."""

    hint = "set CDC_KAFKA__DELIVERY=at_least_once, and deduplicate in consumers"


def named(exc: BaseException, where: str) -> CdcError:
    """Return our error for one of the client library's."""
    if isinstance(exc, CdcError):
        return exc
    if isinstance(exc, kafka_errors.InvalidProducerEpoch):
        return Superseded(f"{where}: a later start of this relay has taken over")
    text = f"{where}: {one_line(exc)}"
    if isinstance(exc, kafka_errors.UnsupportedCodecError):
        return RequirementMissing(text, hint=COMPRESSION_REMEDY)
    if isinstance(exc, _DENIED):
        return SinkDenied(text)
    if isinstance(exc, _AWAY):
        return SinkUnavailable(text)
    return SinkUncertain(text)


def one_line(exc: BaseException) -> str:
    """Say what an exception is, in one line."""
    if isinstance(exc, OSError) and exc.strerror:
        return exc.strerror
    text = " ".join(str(exc).split())
    name = type(exc).__name__
    if not text:
        return name
    return text if name in text else f"{name}: {text}"
