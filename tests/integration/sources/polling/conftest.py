import pytest

from tests.integration.sources.polling.relays import initialized


@pytest.fixture
async def relay(source_of, tmp_path):
    return await initialized(await source_of("18"), tmp_path)
