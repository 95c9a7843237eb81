"""The page hides libraries' exception names and marks what discards events."""

import pytest

from slots.page import Advice, plain


@pytest.mark.parametrize(
    ("message", "shown"),
    [
        (
            "k:9092: KafkaConnectionError: Unable to bootstrap",
            "k:9092: Unable to bootstrap",
        ),
        (
            "k: [Error 7] RequestTimedOutError; 3 wait",
            "k: request timed out error; 3 wait",
        ),
        ("broke off: ConnectionResetError('by peer')", "broke off: by peer"),
        ("broke off: ConnectionResetError(104, 'by peer')", "broke off: by peer"),
        ("psycopg.OperationalError: [Errno 111] refused", "refused"),
        ("routing key 'order.PaymentError' leads to no queue", None),
        ("too large for topic order.PaymentError: 9 bytes", None),
    ],
)
def test_exception_class_names_are_hidden_but_user_chosen_names_are_kept(
    message, shown
):
    assert plain(message) == (shown or message)


def test_only_commands_that_discard_events_are_destructive():
    discarding = [
        "cdc adopt --accept-gap --yes",
        "cdc parked discard --all",
        "slots drop a",
    ]
    safe = ["cdc resnapshot --yes", "cdc adopt", "cdc parked retry --all"]

    advice = Advice(
        level="critical",
        remedies=[f"Run `{one}`" for one in safe + discarding],
        runbook="",
    )

    assert advice.destructive == discarding
