"""A relay with delayed events turned on, which publishes to a file."""

import json

from tests.relays.to_file import FileRelay


class DelayedRelay(FileRelay):
    def sink_settings(self):
        return super().sink_settings() | {
            "CDC_OUTBOX__DELAYED": "true",
            "CDC_ALARMS__INTERVAL_S": "0.5",
        }

    async def schedule(self, count=1, after_s=0, table="outbox_delayed"):
        """Schedule events for the same moment; return their ids, which name them."""
        rows = await self.source.fetch(
            f"INSERT INTO {table}"
            " (id, due_name, aggregatetype, aggregateid, type, payload, due_at)"
            """ SELECT id, id, 'order', '1', 'Overdue', '"private"',"""
            " now() + make_interval(secs => %s)"
            " FROM (SELECT gen_random_uuid() AS id FROM generate_series(1, %s)) AS ids"
            " RETURNING due_name",
            after_s,
            count,
        )
        return [row["due_name"] for row in rows]

    async def json(self, *arguments, **changes):
        """Return a command's JSON, whatever its exit code."""
        _code, out, err = await self.cdc(*arguments, "--json", **changes)
        assert out, err
        return json.loads(out)
