"""Server notices on the stream, in any language."""

from types import SimpleNamespace
from typing import Any, cast

import pytest

from cdc.errors import RequirementMissing
from cdc.sources.slot.streaming.stream import ReplicationStream


async def stream_that_hears(
    text: str, *, sqlstate: str = "55000", publication: str | None = "walferry"
) -> ReplicationStream:
    connection = cast(
        "Any", SimpleNamespace(pgconn=SimpleNamespace(socket=0, ssl_in_use=False))
    )
    stream = ReplicationStream(connection, publication=publication)
    notice = SimpleNamespace(message_primary=text, sqlstate=sqlstate)
    stream._on_notice(cast("Any", notice))
    assert stream.server_notice == text
    return stream


@pytest.mark.parametrize(
    "text",
    [
        'skipped loading publication "walferry"',
        "Laden der Publikation »walferry« wurde übersprungen",
        "chargement de la publication « walferry » ignoré",
        'パブリケーション"walferry"の読み込みをスキップしました',
    ],
)
async def test_skipped_publication_warning_ends_the_stream_in_any_server_locale(
    text: str,
) -> None:
    assert isinstance((await stream_that_hears(text)).failure, RequirementMissing)
    # The notice does not concern a plugin that uses no publication.
    assert (await stream_that_hears(text, publication=None)).failure is None


async def test_wait_for_a_standby_does_not_end_the_stream() -> None:
    text = (
        "im Parameter »synchronized_standby_slots« angegebener Replikations-Slot"
        " »walferry« hat keine active_pid"
    )
    assert (await stream_that_hears(text)).failure is None
    assert (await stream_that_hears("etwas anderes", sqlstate="01000")).failure is None
