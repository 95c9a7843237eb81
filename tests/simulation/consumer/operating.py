"""An operator who follows the manual, with the real ``walferry inbox`` commands."""

import tempfile
from functools import cache

from psycopg import OperationalError

import walferry.__main__
from tests.simulation.consumer.kernel import Signal, kernel
from walferry import UsageError
from walferry.cli import database
from walferry.cli.discard import HAS_APPLIED
from walferry.connections import Query, run
from walferry.inbox.operating.loss import Loss, worst
from walferry.inbox.operating.recorded_losses import IS_LOSS

_NEW_NAME = "invoicing"
_RENAMED_TABLES = ("walferry_inbox", "walferry_inbox_failed", "walferry_inbox_versions")
_parser = cache(walferry.__main__._parser)


def _rename(old, new):
    yield Query("BEGIN")
    for table in _RENAMED_TABLES:
        yield Query(f"UPDATE {table} SET consumer = $2 WHERE consumer = $1", (old, new))
    yield Query("COMMIT")


class Operator:
    """Several commands can run at once, but none during a rename.

    Attributes:
        is_repairing: whether a loss is being dealt with.
        pauses: when each pause was stored, and when it ends.

    """

    def __init__(self, primary, broker, ledger, service):
        self._primary, self._broker = primary, broker
        self._ledger, self._service = ledger, service
        self._commands, self._is_renaming, self._changed = 0, False, Signal()
        self.is_repairing, self.pauses = False, []
        database._with_psycopg = lambda _dsn, steps: self._query(steps)

    def _query(self, steps):
        with self._primary.connect(is_autocommit=True) as connection:
            return run(connection, steps)

    def _command(self, name, *words):
        """Return its exit code and output."""
        kernel.wait(self._changed, lambda: not self._is_renaming)
        words = ["inbox", name, self._service.inbox_name, *words]
        kernel.note("walferry", *(word for word in words if "/" not in word))
        options = _parser().parse_args(words)
        self._commands += 1
        try:
            code, output = options.run(options)
        except (UsageError, OperationalError) as error:
            code, output = 1, str(error)
        self._commands -= 1
        self._changed.notify()
        kernel.note("exits with", code, repr(output))
        return code, output

    def retry(self):
        self._command("retry")

    def pause(self, seconds):
        seconds = max(round(seconds), 1)
        code, _ = self._command("pause", "--for", f"{seconds}s")
        if code == 0:
            self.pauses.append((kernel.now, kernel.now + seconds))

    def discard_stored(self, event_id):
        self._discard({event_id}, event_id)

    def discard_list(self, ids):
        with tempfile.NamedTemporaryFile("w") as file:
            print(*ids, sep="\n", file=file, flush=True)
            self._discard({*ids}, "--yes", "--ids-from", file.name)

    def _discard(self, ids, *words):
        self._ledger.excused |= ids
        server = self._primary.started_at
        code, output = self._command("discard", *words)
        # A failover may have lost its commit. It lists the events that were applied.
        if code in {0, HAS_APPLIED} and server == self._primary.started_at:
            self._ledger.note_discarded(ids - {*output.splitlines()})

    def rename(self):
        """First deploy the new name too early, if that has to be refused."""
        if self._is_renaming or self._service.inbox_name == _NEW_NAME:
            return
        self._is_renaming = True
        kernel.wait(self._changed, lambda: not self._commands)
        self._service.stop_all()
        self._primary.end_sessions()
        if self._ledger.stored():
            self._service.require_refusal(_NEW_NAME)
        while not self._try_to_rename():
            kernel.sleep(1)
        self._broker.prepare_for_new_name()
        self._service.inbox_name, self._is_renaming = _NEW_NAME, False
        self._service.start_all()
        self._changed.notify()

    def _try_to_rename(self):
        try:
            self._query(_rename(self._service.inbox_name, _NEW_NAME))
        except OperationalError:
            return False
        return True

    def recorded_loss(self):
        query = f"SELECT event_id FROM walferry_inbox WHERE {IS_LOSS}"
        ids = self._primary.postgres.ask(query)
        return worst([name.rpartition("-")[2] for (name,) in ids])

    def repair(self):
        """Deal with a recorded loss, until none is left."""
        self.is_repairing = True
        while True:
            kernel.sleep(kernel.plan.operator_s)
            if not (loss := self.recorded_loss()):
                break
            if kernel.plan.accepts_loss:
                self._ledger.excused |= self._ledger.lost
                self._accept_loss()
            elif loss is Loss.BEHIND:
                self._command("rewind", "--yes")
            else:
                self._rewind_by_hand()
        self.is_repairing = False

    def _accept_loss(self):
        code, _ = self._command("rewind", "--accept-loss", "--yes")
        return code == 0

    def _rewind_by_hand(self):
        self._service.stop_all()
        kernel.note("rewinds the broker by hand")
        self._broker.rewind()
        while not self._accept_loss():
            kernel.sleep(1)
        self._service.start_all()
