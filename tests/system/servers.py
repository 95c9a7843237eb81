"""The brokers that concurrent runs share. Each starts when it is first needed."""

import asyncio
import contextlib
from collections import defaultdict


class Servers(contextlib.ExitStack):
    def __init__(self, jobs):
        super().__init__()
        self.jobs = jobs
        self._started = {}
        self._locks = defaultdict(asyncio.Lock)

    async def shared(self, kind, *arguments):
        async with self._locks[kind]:
            if kind not in self._started:
                self._started[kind] = await asyncio.to_thread(
                    lambda: self.enter_context(kind(*arguments))
                )
        return self._started[kind]
