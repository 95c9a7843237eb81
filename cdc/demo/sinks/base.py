"""What the demo needs for one type of sink."""

from abc import ABC, abstractmethod
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from pathlib import Path
from typing import Final

from cdc.demo.reader import Received
from cdc.demo.writer import Workload

TOPIC: Final = "outbox.event.order"
POLL_S: Final = 0.05

type Say = Callable[[str], None]


class DemoSink(ABC):
    """Starts the demo's broker for one type of sink, and consumes events from it.

    Attributes:
        queues: the queues that ``cdc init`` must create.
        modules: the optional modules that it needs.
        workload: how much the demo writes.

    """

    queues: Sequence[str] = ()
    modules: Sequence[str] = ()
    workload = Workload()

    def start(self, servers: ExitStack, say: Say) -> dict[str, str]:
        """Start the server, if there is one; return the settings that locate it."""
        del servers, say
        return {}

    async def prepare(self, folder: Path) -> dict[str, str]:
        """Create what must exist before the relay starts, such as a topic or a file.

        Returns any additional ``CDC_*`` settings for the relay.
        """
        del folder
        return {}

    @abstractmethod
    async def read(self, received: Received) -> None:
        """Consume all events from the beginning, until cancelled."""
