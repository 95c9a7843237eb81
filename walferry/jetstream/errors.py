"""What can go wrong with NATS. No message contains a secret."""


class NatsError(Exception):
    """The base class.

    Attributes:
        remedy: what the user can do about it; may be empty.

    """

    def __init__(self, message: str, remedy: str = "") -> None:
        super().__init__(message)
        self.remedy = remedy


class Unavailable(NatsError):
    """No server can be reached, or the connection was lost. Connect again."""


class NoAnswer(Unavailable):
    """A request timed out. The server may have carried it out, or still may."""


class NoResponders(Unavailable):
    """Nothing listens on a request's subject, so it was not carried out.

    No stream has the subject, the stream has no leader, or JetStream is off.
    """


class AccessError(NatsError):
    """Someone has to change the client's settings or the server's."""


class UnusableFile(AccessError):
    """A certificate, key, password file or creds file cannot be used."""


class MissingFile(UnusableFile):
    """Such a file does not exist."""


class TlsFailed(AccessError):
    """The server offers no TLS, or one side does not trust the other's certificate."""


class LoginFailed(AccessError):
    """The server rejected the login."""


class ServerTooOld(AccessError):
    """The server lacks features that the guarantees depend on."""


class PermissionDenied(AccessError):
    """The user may not publish or subscribe to a subject.

    Attributes:
        action: ``publish`` or ``subscribe``, as in the server's configuration.
        subject: the subject that was denied.

    """

    def __init__(self, action: str, subject: str) -> None:
        super().__init__(
            f"the NATS user has no permission to {action} to {subject}",
            f"add it to the user's {action} permissions",
        )
        self.action = action
        self.subject = subject


class ApiError(NatsError):
    """JetStream answered a request with an error.

    Attributes:
        code: JetStream's ``err_code``, such as 10059 for a stream that does not exist.
        status: the HTTP-like class of the error, such as 404 or 503.
        description: the server's words.

    """

    def __init__(self, code: int, status: int, description: str) -> None:
        super().__init__(f"{description} (JetStream error {code})")
        self.code = code
        self.status = status
        self.description = description
