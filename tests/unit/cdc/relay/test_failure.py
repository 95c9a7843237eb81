"""How the error that ended a session is classified and logged."""

import pytest

from cdc.errors import (
    CdcError,
    DecodingFailed,
    MappingError,
    OperatorNeeded,
    RequirementMissing,
    SinkDenied,
    SinkUncertain,
    StreamLost,
)
from cdc.position import MismatchCause, SlotGone, SourceMismatch
from cdc.relay.supervisor import is_transient, kind_of, log_fields_of, state_of
from cdc.runtime.relay_states import OPERATOR, State
from tests.unit.cdc.relay.parts import stored_position
from walferry_base.errors import (
    AuthenticationRefused,
    ServerUnavailable,
    SlotBusy,
    SlotLost,
    SlotMissing,
    runbook,
)
from walferry_base.lsn import Lsn

MOVED = SourceMismatch(
    "slot walferry stands at 0/9",
    cause=MismatchCause.MOVED,
    position=stored_position(5),
    resumes_at=Lsn(9),
)
GONE = SlotGone(
    "slot is gone", cause=MismatchCause.DROPPED, position=stored_position(5)
)


@pytest.mark.parametrize(
    ("exc", "passes"),
    [
        (SlotBusy(), True),
        (ServerUnavailable(), True),
        (StreamLost(), True),
        (SinkUncertain(), True),
        (SinkDenied(), True),
        (AuthenticationRefused(), True),
        (MOVED, False),
        (GONE, False),
        (SlotLost(), False),
        (SlotMissing(), False),
        (RequirementMissing(), False),
        (MappingError(), False),
        (KeyError("a bug"), False),
    ],
)
def test_transient_errors_are_distinguished_from_permanent_ones(
    exc: Exception,
    passes: bool,  # noqa: FBT001 - a column of the table
) -> None:
    assert is_transient(exc) is passes


@pytest.mark.parametrize(
    ("exc", "state"),
    [
        (GONE, State.SLOT_LOST),
        (SlotLost(), State.SLOT_LOST),
        (MOVED, State.POSITION_MISMATCH),
        (OperatorNeeded(), State.PARKED),
        (SlotMissing(), State.PARKED),
    ],
)
def test_each_operator_error_has_its_own_state(exc: Exception, state: State) -> None:
    assert state_of(exc) is state
    assert state in OPERATOR


@pytest.mark.parametrize(
    ("exc", "kind"),
    [
        (MOVED, "position_mismatch"),
        (GONE, "slot_lost"),
        (CdcError(), "error"),
        (ServerUnavailable(), "ServerUnavailable"),
        (KeyError("a bug"), "bug"),
    ],
)
def test_error_has_a_metric_label(exc: Exception, kind: str) -> None:
    assert kind_of(exc) == kind


def test_mismatch_is_logged_with_its_position_and_choices() -> None:
    on_own_slot = "CDC_NAME=db.walferry CDC_SLOT__NAME=walferry_5 cdc recover"

    assert log_fields_of(MOVED) == {
        "kind": "position_mismatch",
        "reason": "slot walferry stands at 0/9",
        "remedy": "cdc recover; but if another relay or program needs this slot:"
        f" {on_own_slot}",
        "runbook": runbook("the-slot-or-the-server-is-not-as-the-relay-left-it"),
        "stored_lsn": "0/5",
        "choices": [
            "cdc recover",
            "cdc recover --skip-missing",
            on_own_slot,
            "cdc adopt --accept-gap 0/9",
        ],
    }


def test_decoding_failure_is_logged_with_its_commit_lsn() -> None:
    known = DecodingFailed("cannot", commit_lsn=Lsn(0x20))

    assert log_fields_of(known)["commit_lsn"] == "0/20"
    assert "commit_lsn" not in log_fields_of(DecodingFailed("cannot"))


def test_unknown_error_is_logged_without_a_remedy() -> None:
    assert log_fields_of(ValueError("what")) == {
        "kind": "bug",
        "reason": "what",
        "runbook": runbook("the-relay-has-a-bug"),
    }
