import re
import ssl

import pytest
from aiokafka import errors as kafka_errors

from cdc.errors import (
    CdcError,
    RecordRefused,
    RecordTooLarge,
    SinkDenied,
    SinkUnavailable,
    SinkUncertain,
)
from cdc.sinks.kafka.client.batches import RecordBatch
from cdc.sinks.kafka.client.errors import TlsFailure, named
from cdc.sinks.kafka.rejections import LearnedLimits, larger_records
from cdc.sinks.kafka.settings import KafkaSettings

NOW_MS = 1_800_000_000_000


def sent(*, count: int = 8, size_bytes: int = 1000) -> RecordBatch:
    batch = RecordBatch("orders", 2, limit_bytes=size_bytes)
    batch.first_id = "id-1"
    batch.count, batch.size_bytes = count, size_bytes
    batch.first_ms, batch.last_ms = NOW_MS - 4000, NOW_MS - 1000
    return batch


@pytest.mark.parametrize(
    ("exc", "error"),
    [
        (kafka_errors.TopicAuthorizationFailedError("orders"), SinkDenied),
        (kafka_errors.SaslAuthenticationFailed("no"), SinkDenied),
        (ssl.SSLCertVerificationError(1, "self-signed"), TlsFailure),
        (kafka_errors.KafkaConnectionError("gone"), SinkUnavailable),
        (ConnectionRefusedError(111, "refused"), SinkUnavailable),
        (TimeoutError(), SinkUnavailable),
        (kafka_errors.OutOfOrderSequenceNumber(), SinkUncertain),
        (kafka_errors.ProducerFenced(), SinkUncertain),
        (ValueError("two\nlines"), SinkUncertain),
    ],
)
def test_library_errors_are_translated_to_one_line(
    exc: Exception, error: type[CdcError]
) -> None:
    ours = named(exc, "here")

    assert type(ours) is error
    assert str(ours).startswith("here: ")
    assert "\n" not in str(ours)


def test_network_error_keeps_its_own_text() -> None:
    assert str(named(ConnectionRefusedError(111, "refused"), "k:1")) == "k:1: refused"


def test_walferry_error_is_not_translated() -> None:
    error = SinkDenied("no")

    assert named(error, "elsewhere") is error


def test_batch_size_limit_shrinks_with_each_rejection_and_never_grows() -> None:
    learned = LearnedLimits()
    limits = []
    size = 1 << 18
    while size > 1:
        _refused(learned, size)
        limits.append(size := learned.batch_limit("orders", 1 << 18))

    assert limits == sorted(limits, reverse=True)
    assert len(set(limits)) == len(limits) <= 18
    assert learned.batch_limit("others", 1 << 18, 0) == 1 << 18


def _refused(learned: LearnedLimits, size: int) -> None:
    batch = sent(size_bytes=size)
    error = learned.classify(batch, kafka_errors.MessageSizeTooLargeError(), NOW_MS)
    assert type(error) is SinkUncertain


@pytest.mark.parametrize(
    "exc",
    [kafka_errors.MessageSizeTooLargeError(), kafka_errors.RecordListTooLargeError()],
)
def test_single_record_rejection_names_id_size_and_limit(
    exc: Exception,
) -> None:
    batch = sent(count=1)
    batch.max_message_bytes = 700

    error = LearnedLimits().classify(batch, exc, NOW_MS)

    assert type(error) is RecordTooLarge
    for part in ("id-1", "orders", "1000 bytes", "700"):
        assert part in str(error)


@pytest.mark.parametrize(
    ("own_limit", "topic_limit", "raised"),
    [
        (1000, 1000, ["CDC_KAFKA__MAX_REQUEST_BYTES=2097152", "bytes=2097152"]),
        (1000, 9_000_000, ["CDC_KAFKA__MAX_REQUEST_BYTES=2097152"]),
        (9_000_000, 0, ["bytes=2097152"]),
        (9_000_000, 9_000_000, []),
    ],
)
def test_remedy_names_only_the_exceeded_limits(
    own_limit: int, topic_limit: int, raised: list[str]
) -> None:
    settings = KafkaSettings(
        bootstrap_servers="kafka:9092", max_request_bytes=own_limit
    )
    refusal = RecordTooLarge("too large", topic="orders", size_bytes=1_200_000)

    remedy = larger_records(refusal, settings, topic_limit)

    assert re.findall(r"(?:CDC_\w+|(?<=max\.message\.)bytes)=\d+", remedy) == raised
    command = "kafka-configs.sh --bootstrap-server kafka:9092 --alter"
    assert (command in remedy) == (topic_limit < refusal.size_bytes)


def test_each_rejected_timestamp_reduces_the_allowed_clock_skew() -> None:
    learned = LearnedLimits()
    exc = kafka_errors.InvalidTimestampError()
    limits = [1000]
    while limits[-1]:
        error = learned.classify(sent(), exc, NOW_MS)
        assert type(error) is SinkUncertain
        limits.append(learned.clock_limits["orders"])

    assert limits[1] == 500
    assert limits == sorted(set(limits), reverse=True)
    # By now all records carry the publish time, so the cause is clock skew.
    assert type(learned.classify(sent(), exc, NOW_MS)) is RecordRefused
