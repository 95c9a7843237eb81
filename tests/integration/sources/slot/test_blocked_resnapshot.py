"""An automatic resnapshot that a forgotten transaction blocks."""

import psycopg
import pytest

from tests.relays.to_file import FileRelay
from tests.waiting import eventually

pytestmark = [pytest.mark.postgres, pytest.mark.slow]


async def test_status_names_the_transaction_to_end(
    private_postgres, source_of, tmp_path
):
    # The transaction would block every new slot on a shared server.
    source = await source_of("18", server=private_postgres("18"))
    await source.create_outbox()
    shop = FileRelay(source=source, path=tmp_path / "events")
    await shop.run_once(1)
    await source.drop_slot()
    missed = await source.insert_event()

    async with await psycopg.AsyncConnection.connect(source.dsn) as forgotten:
        await forgotten.execute("SELECT pg_current_xact_id()")
        async with shop.process(CDC_ON_SLOT_LOSS="resnapshot") as relay:

            async def blocked():
                status = await relay.status()
                is_named = f"pid {forgotten.info.backend_pid} " in status["reason"]
                return is_named and status["state"] == "resnapshot" and status

            await relay.logged(60, event="recovering")
            status = await eventually(blocked, 45)
            assert "pg_terminate_backend" in status["remedy"]

            await forgotten.rollback()

            await shop.has(missed, deadline_s=60)
