"""What a history needs from each model of a broker."""

from abc import ABC, abstractmethod

from tests.simulation.consumer.kernel import Signal, kernel
from tests.simulation.consumer.plan import Step

GROUP = "billing"
"""The name of the consumer group, and at first of the inbox."""
SESSION_S = 2
"""After this long, a broker gives up on an instance that it does not hear from."""


def is_connected(process):
    return process.no_broker_until <= kernel.now


class Broker(ABC):
    """Has one group of consumers.

    Attributes:
        changed: notified when a waiting client may have something to do.
        on_acknowledged: called with each event that the group is done with.

    """

    client_error: type[Exception]

    def __init__(self, on_acknowledged):
        self.changed, self.on_acknowledged = Signal(), on_acknowledged

    @abstractmethod
    def source(self):
        """Return the first argument of ``run()``, for the running process."""

    @abstractmethod
    def send(self, record): ...

    @abstractmethod
    def backlog(self):
        """Return how many messages it has yet to deliver."""

    @abstractmethod
    def is_drained(self):
        """Return whether all messages are acknowledged."""

    @abstractmethod
    def rewind(self):
        """Deliver everything again, as an operator can arrange with no instance up."""

    def is_bookmarked(self, _postgres):
        """Return whether the first bookmarks are stored, if it has any."""
        return True

    def prepare_for_new_name(self):  # noqa: B027 - optional
        """Do what the manual asks for when the inbox is renamed."""

    def rebalance(self):  # noqa: B027 - optional
        """Decide anew which instance gets what."""

    def evict(self, process):  # noqa: B027 - optional
        """Give up on an instance."""

    def request(self, answer):
        """Return the result of ``answer``. The request or its answer can get lost."""
        self._travel(Step.REQUEST)
        result = answer()
        self._travel(Step.ANSWER)
        return result

    def _travel(self, step):
        kernel.step(step)
        if not is_connected(kernel.process):
            raise self.client_error("no answer")
