"""A broker's server, which the histories that run at the same time share."""

import asyncio
from contextlib import AsyncExitStack, asynccontextmanager


class SharedServer(AsyncExitStack):
    """Starts the server of a subclass of ``Broker``, and coordinates its faults.

    A restart takes seconds of CPU time, so one serves all histories. It waits until
    each of them has asked for it or has ended, and thus surprises none.
    """

    def __init__(self, kind, version=""):
        super().__init__()
        self.kind, self._version = kind, version
        self._users, self._changed = 0, asyncio.Condition()
        self._disrupting, self._actions = 0, []

    async def __aenter__(self):
        def start():
            return self.enter_context(self.kind.new_server(self._version))

        self.server = await asyncio.to_thread(start)
        return self

    @asynccontextmanager
    async def used(self):
        """Count a history in, as soon as the server is healthy."""
        async with self._changed:
            await self._changed.wait_for(lambda: not self._disrupting)
            self._users += 1
        try:
            yield
        finally:
            async with self._changed:
                self._users -= 1
                self._changed.notify_all()

    @asynccontextmanager
    async def disrupted(self):
        """Wait until all users enter this block, and admit no others during it."""
        await self.together(lambda: None)
        self._disrupting += 1
        try:
            yield
        finally:
            async with self._changed:
                self._disrupting -= 1
                self._changed.notify_all()

    async def together(self, action):
        """Wait until all users have called this, and run one of their actions."""
        async with self._changed:
            actions = self._actions
            actions.append(action)
            await self._changed.wait_for(
                lambda: actions is not self._actions or len(actions) >= self._users
            )
            if actions is self._actions:
                self._actions = []
                self._changed.notify_all()
                await asyncio.to_thread(actions[0])
