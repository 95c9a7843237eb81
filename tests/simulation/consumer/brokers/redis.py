"""A Redis stream. It keeps no bookmarks, and all instances get the same entries."""

from functools import partial

from redis import RedisError

from tests.simulation.consumer.brokers.base import GROUP, Broker
from tests.simulation.consumer.kernel import kernel
from tests.simulation.consumer.runtime import in_thread
from walferry.inbox import RedisStream


class Redis(Broker):
    """Also stands for ``redis.Redis``. An entry's id is its number, from 1."""

    client_error = RedisError

    def __init__(self, on_acknowledged):
        super().__init__(on_acknowledged)
        self._records, self._delivered, self._pending = [], 0, []

    def source(self):
        client = _AsyncClient(self) if kernel.plan.is_async else self
        return RedisStream(client, "orders", GROUP)

    def send(self, record):
        self._records.append(record)
        self.changed.notify()

    def backlog(self):
        return len(self._records) - self._delivered

    def is_drained(self):
        return not (self.backlog() or self._pending)

    def rewind(self):
        self._delivered, self._pending = 0, []

    def xinfo_consumers(self, _stream, _group):
        return self.request(list)

    def xack(self, _stream, _group, *ids):
        def answer():
            for entry_id in ids:
                self.on_acknowledged(self._records[entry_id - 1].event)
            self._pending = [one for one in self._pending if one not in ids]

        self.request(answer)

    def execute_command(self, *words, **_options):
        """Answer XREADGROUP."""
        count, start = words[words.index("COUNT") + 1], words[-1]
        wait_ms = words[words.index("BLOCK") + 1] if "BLOCK" in words else 0
        if start == ">":
            ids = self.request(lambda: self._read_new(count, wait_ms / 1000))
        else:
            ids = self.request(lambda: self._read_pending(count, int(start)))
        return [("orders", [(one, self._fields(one)) for one in ids])]

    def _read_new(self, count, wait_s):
        kernel.wait(self.changed, self.backlog, wait_s)
        first = self._delivered + 1
        self._delivered += min(count, self.backlog())
        self._pending += (ids := range(first, self._delivered + 1))
        return ids

    def _read_pending(self, count, after):
        if ids := [one for one in self._pending if one > after][:count]:
            kernel.note("receives", *(self._records[one - 1].event.id for one in ids))
        return ids

    def _fields(self, entry_id):
        event, headers = self._records[entry_id - 1]
        fields = headers | {"cdc.key": event.key}
        return {name.encode(): value.encode() for name, value in fields.items()}


class _AsyncClient:
    def __init__(self, redis):
        self._redis = redis
        self.xack = partial(in_thread, redis.xack)
        self.xinfo_consumers = partial(in_thread, redis.xinfo_consumers)

    async def execute_command(self, *words, **_options):
        return await in_thread(self._redis.execute_command, *words)
