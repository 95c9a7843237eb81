"""Only a code that calls the message invalid can count against an event."""

import pytest

from cdc.errors import SinkUnavailable
from cdc.sinks.aws.errors import BadCredentials, Denied, Invalid, Missing, error_of
from cdc.sinks.failures import Throttled


@pytest.mark.parametrize(
    ("code", "kind"),
    [
        ("AWS.SimpleQueueService.NonExistentQueue", Missing),
        ("NotFound", Missing),
        ("ThrottlingException", Throttled),
        ("KMS.ThrottlingException", Throttled),
        ("SignatureDoesNotMatch", BadCredentials),
        ("AuthorizationError", Denied),
        ("KmsDisabled", Denied),
        ("AWS.SimpleQueueService.BatchRequestTooLong", Invalid),
        ("ParameterValueInvalid", Invalid),
        ("Unknown", SinkUnavailable),
    ],
)
def test_code_decides(code, kind):
    error = error_of(code, "token\x1b\n", action="sqs:SendMessage", subject="q")

    assert type(error) is kind
    assert isinstance(error, SinkUnavailable) == (kind is not Invalid)
    assert str(error).isprintable()
    assert kind is not BadCredentials or "token" not in str(error)


def test_message_group_is_not_quoted():
    said = "Value ann@example.org for parameter MessageGroupId is invalid. Reason: no."

    error = error_of("InvalidParameterValue", said, action="sqs:Send", subject="q")

    assert "ann@" not in str(error)
    assert "MessageGroupId is invalid. Reason: no." in str(error)
