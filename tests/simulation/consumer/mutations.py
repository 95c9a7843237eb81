"""Breaks a copy of the library in known ways, to show that the simulation can fail.

``python -m tests.simulation.consumer.mutations [NAME...]`` prints how many histories it
takes to notice each. A mutation that no short history reaches names a test instead.
"""

# ruff: noqa: T201 - a command

import shutil
import subprocess
import sys
import tempfile
from collections.abc import Callable
from contextlib import contextmanager
from itertools import count, islice
from pathlib import Path
from typing import NamedTuple

from tests.simulation.consumer.plan import Step
from tests.simulation.consumer.player import ROOT, player, server
from tests.simulation.consumer.seeds import plan_of

_MAX_HISTORIES = 600
_BESIDE_THE_LIBRARY = ("cdc", "slots", "tests", "walferry_base", "pyproject.toml")


class Mutation(NamedTuple):
    """Replaces ``old``, which occurs once in a file of ``walferry/inbox``, by ``new``.

    Attributes:
        needs: conditions on a plan. They only save the time of seeds that cannot reach
            the change.
        test: the test that notices it, if the simulation does not.

    """

    file: str
    old: str
    new: str
    needs: tuple[Callable, ...] = ()
    test: str | None = None

    def seeds(self):
        plans = (plan for plan in map(plan_of, count()) if not plan.load)
        return (one.seed for one in plans if all(need(one) for need in self.needs))


def _loss(plan):
    return plan.has_fault("loss")


def _loss_at(step, *, lag_s=0):
    def need(plan):
        losses = (one for one in plan.faults if one.kind == "loss")
        return any(one.step is step and one.lag_s >= lag_s for one in losses)

    return need


def _failures(plan):
    return plan.has_trouble("fails", "permanent")


def _parks_at_once(plan):
    return plan.inbox["attempts"] == 1


def _concurrency(plan):
    return plan.has_option("concurrency")


def _batches(plan):
    return plan.has_option("batch_size")


def _kafka(plan):
    return plan.broker == "kafka"


def _not_kafka(plan):
    return plan.broker != "kafka"


def _no_park_key(plan):
    return not plan.park_key


MUTATIONS = {
    "try-on-any-server": Mutation(
        "loop/applying.py",
        "with self._continuity.server.only(server):",
        "if True:",
        (_loss, _concurrency),
    ),
    "retry-on-any-server": Mutation(
        "loop/upkeep.py",
        "with self.continuity.server.only(server):",
        "if True:",
        (_loss_at(Step.RETRY_FAILURE, lag_s=3), _concurrency, _failures),
    ),
    "count-without-row": Mutation(
        "stored/queries.py",
        "return has_row and (yield from count)",
        "return (yield from count)",
        (_loss_at(Step.RETRY), _failures, _parks_at_once),
    ),
    "early-looks-settle": Mutation(
        "loop/continuity.py",
        "if time.monotonic() >= self._look_at:  #",
        "if True:  #",
        (_loss, _concurrency, _not_kafka),
    ),
    # It needs a failover between two given transactions, after four deaths.
    "park-on-any-server": Mutation(
        "stored/queries.py",
        "_on_own_server(processor.store, count))",
        "self._if_stored(arrival, count))",
        test="tests/integration/walferry/test_inbox_parking_after_a_restore.py"
        "::test_event_is_not_parked_behind_one_that_is_retrying_again",
    ),
    "no-settling": Mutation(
        "loop/continuity.py",
        "_LOOKS_TO_SETTLE: Final = 2",
        "_LOOKS_TO_SETTLE: Final = 0",
        (_loss, _not_kafka),
    ),
    "newcomer-does-not-settle": Mutation(
        "loop/continuity.py",
        "if is_new or (server.name is None and is_late):",
        "if is_new:",
        (lambda plan: plan.has_fault("join_in_outage"),),
    ),
    "no-stamp": Mutation(
        "processing/deduplication.py",
        "if rows and store.server:",
        "if False:",
        (_loss,),
    ),
    "no-stamp-on-failure": Mutation(
        "processing/single.py",
        "await ask(connection, require_server(self.store))\n            if not await",
        "if not await",
        (_loss_at(Step.FAILURE), _failures),
    ),
    "stored-ids-forgotten": Mutation(
        "loop/continuity.py",
        'elif result != "duplicate":',
        "elif False:",
        (_loss, _failures, _not_kafka),
    ),
    "late-commit-trusted": Mutation(
        "loop/continuity.py",
        "        if server != self.server.name:\n",
        "        if False:\n",
        (_loss_at(Step.COMMITTED, lag_s=5), _concurrency, _not_kafka),
    ),
    # Few histories lose only a commit whose reply was lost before.
    "unanswered-commit-forgotten": Mutation(
        "loop/scheduler.py",
        "job.was_interrupted = True",
        "pass",
        test="tests/integration/walferry/test_inbox_lost_commit_reply.py"
        "::test_loss_is_noticed_although_the_next_try_found_a_duplicate",
    ),
    "no-seek-back": Mutation(
        "brokers/kafka/bookkeeper.py",
        "            self._client.return_to(partition, offset)\n",
        "            pass\n",
        (_loss, _kafka),
    ),
    "unverified-records": Mutation(
        "brokers/kafka/bookkeeper.py",
        "return not self.blocking",
        "return True",
        (_loss, _kafka),
    ),
    "commit-past-pending": Mutation(
        "brokers/kafka/client.py",
        "self._note_positions() | self.first_pending()",
        "self._note_positions()",
        (_kafka,),
    ),
    "no-lock-on-first-row": Mutation(
        "processing/failures.py",
        "ORDER BY number LIMIT 1 FOR UPDATE OF f",
        "ORDER BY number LIMIT 1",
        (_no_park_key, _failures, _concurrency),
    ),
    # The loop tries only a key's first row, unless a failover has just restored an
    # earlier one. But a caller of take() may pass any.
    "release-ignores-ahead": Mutation(
        "processing/failures.py",
        "WHERE previous.is_retrying OR CAST($4 AS boolean)",
        "WHERE false AND CAST($4 AS boolean)",
        test="tests/integration/walferry/test_inbox_failures.py"
        "::test_parked_messages_of_a_key_are_retried_in_order",
    ),
    "no-park-behind": Mutation(
        "processing/failures.py",
        "if is_key and (by_key or not is_parked)",
        "if is_key and is_parked",
        (_failures,),
    ),
    "requeued-at-the-back": Mutation(
        "loop/scheduler.py",
        "sorted(jobs, key=lambda job: job.number)",
        "reversed(list(jobs))",
    ),
    "batch-finished-early": Mutation(
        "loop/applying.py",
        "self._scheduler.end(jobs, len(results))",
        "self._scheduler.end(jobs, len(jobs))",
        (_batches,),
    ),
    "replays-are-undated": Mutation(
        "processing/start.py",
        ' or message.header("cdc.created")',
        "",
        (lambda plan: plan.since is not None and plan.has_fault("resend"),),
    ),
    "new-name-accepted": Mutation(
        "brokers/takeover.py",
        "raise UsageError(text)",
        "pass",
        (lambda plan: plan.broker == "redis" and plan.has_fault("rename"), _failures),
    ),
}


def mutated_source(mutation):
    source = (ROOT / "walferry/inbox" / mutation.file).read_text()
    if source.count(mutation.old) != 1:
        raise ValueError(f"{mutation.file} must have {mutation.old!r} once: mend it")
    return source.replace(mutation.old, mutation.new)


@contextmanager
def _mutated_checkout(mutation):
    with tempfile.TemporaryDirectory() as folder:
        root = Path(folder)
        shutil.copytree(ROOT / "walferry", root / "walferry")
        (root / "walferry/inbox" / mutation.file).write_text(mutated_source(mutation))
        for name in _BESIDE_THE_LIBRARY:
            (root / name).symlink_to(ROOT / name)
        yield root


def _search(mutation, root, dsn):
    with player(dsn, root) as play, player(dsn) as play_unchanged:
        for number, seed in enumerate(islice(mutation.seeds(), _MAX_HISTORIES), 1):
            outcome = play(plan := plan_of(seed))
            # Otherwise a fault of the product itself would count.
            if outcome.violation and not play_unchanged(plan).violation:
                return f"history {number}, {outcome}"
    return None


def _fails(test, root):
    command = [sys.executable, "-m", "pytest", "-qx", "-p", "no:cacheprovider", test]
    done = subprocess.run(command, cwd=root, capture_output=True, check=False)
    return done.returncode == 1


def notice(name, dsn):
    """Return what has noticed a mutation, or None."""
    mutation = MUTATIONS[name]
    with _mutated_checkout(mutation) as root:
        if mutation.test:
            return mutation.test if _fails(mutation.test, root) else None
        return _search(mutation, root, dsn)


def main(names):
    missed = 0
    with server() as dsn:
        for name in names or MUTATIONS:
            found = notice(name, dsn)
            missed += not found
            print(f"{name}: {found or 'NOT NOTICED'}", flush=True)
    return bool(missed)


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
