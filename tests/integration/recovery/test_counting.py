"""``cdc recover`` does not read the sink for rows that it only counts."""

import pytest

from cdc.recovery.chosen_rows import choose_rows
from cdc.recovery.request import RecoverRequest
from cdc.settings.loading import validated
from cdc.sinks.jsonl.reader import JsonlReadBack
from cdc.sources import registry
from cdc.sources.recover import Recover
from cdc.wiring import sink_of
from tests.integration.recovery.test_changed_publication import (
    RETENTION,
    omitted_event,
)
from tests.integration.recovery.test_older_rows import with_old_row
from tests.integration.recovery.test_recover import POLLING

pytestmark = pytest.mark.postgres


@pytest.mark.parametrize("incident", ["polling", "lost_slot", "kept_slot"])
async def test_older_rows_are_counted_in_the_table(source_of, tmp_path, incident):
    source = await source_of("18")
    settings = {"polling": POLLING, "kept_slot": RETENTION}.get(incident, {})
    relay, old = await with_old_row(source, tmp_path, settings)
    if incident == "lost_slot":
        await source.drop_slot()
    elif incident == "kept_slot":
        await omitted_event(source)
    await source.execute("DELETE FROM outbox WHERE id <> %s", old)
    settings = validated(relay.settings())
    request = RecoverRequest(bounds={}, dry_run=True)
    found = (await Recover(settings, request).plan()).assessment
    sink = sink_of(settings)
    sink.record_reader = JsonlReadBack(str(tmp_path))  # reading a directory fails

    rows = await choose_rows(registry.source_of(settings).config, sink, found, request)

    assert rows.left_out == 1
