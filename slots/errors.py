"""What can go wrong between us, a server and a slot.

::

    SlotError
    ├── ServerUnavailable     nobody answers, or the line broke        retry
    ├── ServerRefused         the server answered no (see sqlstate)    stop
    │   ├── AuthenticationRefused   password, certificate, pg_hba
    │   ├── PermissionDenied        a right is missing
    │   ├── QueryInterrupted        a lock, a time limit, a cancel retry
    │   └── DatabaseMissing
    ├── BadConnectionSettings the DSN or a secret cannot be read       stop
    ├── BadWebhook            the webhook's address is none              stop
    ├── BadListenAddress      nobody can listen there                  stop
    ├── SlotMissing           no slot of that name                     stop
    ├── SlotLost              invalidated, its WAL is gone             stop
    ├── SlotNotReady          its creation waits for transactions      stop
    └── SlotBusy              another process streams from it          retry

Every class knows its fate (``retryable``) and the operator's next step (``hint``).
Messages are one line and never hold a secret.
"""

from __future__ import annotations


def runbook(section: str) -> str:
    """Return the place in the runbook that an operator is sent to."""
    return f"docs/runbook.md#{section}"


class SlotError(Exception):
    """Something about a slot or its server went wrong.

    Attributes:
        section: of docs/runbook.md, which says more than the hint.

    """

    retryable = False
    hint = ""
    section = "slots-in-general"

    def __init__(
        self, message: str = "", *, hint: str | None = None, sqlstate: str | None = None
    ) -> None:
        super().__init__(message or (type(self).__doc__ or "").split("\n")[0])
        if hint is not None:
            self.hint = hint
        self.sqlstate = sqlstate


class ServerUnavailable(SlotError):
    """Postgres cannot be reached."""

    section = "postgres-cannot-be-reached"
    retryable = True
    hint = "check host, port and firewall, and that the server is running"


class ServerRefused(SlotError):
    """Postgres refused the request."""

    section = "postgres-refuses-the-login-or-a-right"


class AuthenticationRefused(ServerRefused):
    """Postgres refused the credentials."""

    hint = "check user, password or certificate, and the server's pg_hba.conf"


class PermissionDenied(ServerRefused):
    """The role lacks a privilege."""


class QueryInterrupted(ServerRefused):
    """Postgres ended a query early: a lock, a time limit, a cancel or a deadlock."""

    section = "postgres-cannot-be-reached"
    retryable = True
    hint = "check for locks on the outbox (pg_locks, pg_blocking_pids), then try again"


class DatabaseMissing(ServerRefused):
    """The database does not exist."""

    section = "postgres-cannot-be-reached"
    hint = "check the database name in the DSN"


class BadConnectionSettings(SlotError):
    """The connection settings cannot be used."""

    section = "a-setting-is-wrong"
    hint = "check CDC_POSTGRES__DSN (or --dsn) and the password file or command"


class BadWebhook(SlotError):
    """The webhook's address cannot be used."""

    section = "a-setting-is-wrong"
    hint = "write it as https://host/path; percent-encode a user name and password"


class BadListenAddress(SlotError):
    """The listen address cannot be used."""

    section = "a-setting-is-wrong"
    hint = "use another address or port; 127.0.0.1:0 picks a free port"


class SlotMissing(SlotError):
    """The replication slot does not exist."""

    section = "something-that-the-relay-needs-is-missing"


class SlotLost(SlotError):
    """The replication slot has been invalidated; the WAL it needed is gone."""

    section = "the-slot-or-the-server-is-not-as-the-relay-left-it"


class SlotNotReady(SlotError):
    """The slot's creation waited for open transactions for too long."""

    section = "another-process-uses-the-slot"
    hint = "end the transactions that `slots why` lists, then try again"


class SlotBusy(SlotError):
    """Another process streams from the replication slot."""

    section = "another-process-uses-the-slot"
    retryable = True
