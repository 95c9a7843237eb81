"""An error's class determines how it is handled."""

import pytest

from cdc.errors import (
    DecodeError,
    Disposition,
    FirstStart,
    OperatorNeeded,
    SinkDenied,
    SinkUnavailable,
    disposition,
)
from walferry_base.errors import (
    AuthenticationRefused,
    PasswordUnavailable,
    ServerUnavailable,
)


@pytest.mark.parametrize(
    ("error", "at_start", "later"),
    [
        (FirstStart(), Disposition.RESNAPSHOT, Disposition.RESNAPSHOT),
        (SinkUnavailable(), Disposition.RETRY, Disposition.RETRY),
        (ServerUnavailable("away"), Disposition.RETRY, Disposition.RETRY),
        (SinkDenied(), Disposition.STOP, Disposition.RETRY),
        (AuthenticationRefused("no"), Disposition.STOP, Disposition.RETRY),
        (PasswordUnavailable("not yet"), Disposition.RETRY, Disposition.RETRY),
        (OperatorNeeded(), Disposition.STOP, Disposition.STOP),
        (DecodeError(), Disposition.STOP, Disposition.STOP),
        (KeyError("unknown"), Disposition.STOP, Disposition.STOP),
    ],
)
def test_each_error_has_the_expected_disposition_before_and_after_streaming(
    error: Exception, at_start: Disposition, later: Disposition
) -> None:
    assert disposition(error, has_streamed=False) is at_start
    assert disposition(error, has_streamed=True) is later
