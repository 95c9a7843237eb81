"""The plan of ``cdc recover`` says only what is true."""

from dataclasses import replace

from cdc.app.recovery_plan import plan_facts, plan_lines
from cdc.position import Outage
from cdc.position.diagnosis import MismatchCause, RecoveryDiagnosis, Step
from cdc.recovery.assessment import RecoveryAssessment
from cdc.recovery.progress import Progress
from cdc.sources.recover import RecoveryPlan
from tests.unit.cdc.position.positions import position
from walferry_base.lsn import Lsn

OUTAGE = Outage(Lsn(16), Lsn(16), 0, 60_000)


def plan(cause: MismatchCause | None, step: Step) -> RecoveryPlan:
    stored = position().with_losses(outage=OUTAGE)
    return RecoveryPlan(
        assessment=RecoveryAssessment(
            diagnosis=RecoveryDiagnosis(cause=cause), stored=stored, position=stored
        ),
        steps=(step,),
        missing=Progress(),
        unproven=Progress(),
        reads_back=True,
        skips=step is Step.ACCEPT_GAP,
    )


def test_an_interrupted_recovery_does_not_ask_to_accept_its_own_outage() -> None:
    interrupted = plan(MismatchCause.UNFINISHED, Step.RESNAPSHOT)
    dropped = plan(MismatchCause.DROPPED, Step.RESNAPSHOT)

    assert plan_facts(interrupted)["notes"] == []
    assert plan_facts(dropped)["notes"] == [f"{OUTAGE.text}; {OUTAGE.remedy}"]


def test_the_count_is_open_ended_until_there_is_a_new_slot() -> None:
    def is_open_ended(one: RecoveryPlan) -> bool:
        return any("meanwhile" in line for line in plan_lines(one))

    assert is_open_ended(plan(MismatchCause.DROPPED, Step.RESNAPSHOT))
    assert is_open_ended(plan(MismatchCause.DROPPED, Step.ACCEPT_GAP))
    assert not is_open_ended(plan(None, Step.REPLAY))


def test_a_plan_that_has_not_read_the_sink_says_how_to_get_the_exact_count() -> None:
    exact = replace(
        plan(MismatchCause.DROPPED, Step.RESNAPSHOT), missing=Progress(published=3)
    )
    bound = replace(exact, counts_present=False)

    (line,) = (line for line in plan_lines(bound) if "--dry-run" in line)
    assert line.startswith("Up to 3 events")
    assert "--dry-run" not in str(plan_lines(exact))
    assert "--dry-run" not in str(plan_lines(replace(bound, reads_back=False)))


def test_plan_without_steps_mentions_parked_events() -> None:
    idle = replace(plan(None, Step.REPLAY), steps=())

    assert "parked" not in str(plan_lines(idle))
    assert "3 events are parked" in str(plan_lines(replace(idle, parked_events=3)))
