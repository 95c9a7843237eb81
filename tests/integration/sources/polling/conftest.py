import pytest

from tests.integration.sources.polling.relays import initialized


@pytest.fixture
def major():
    """The Postgres version. A module overrides this to run on several."""
    return "18"


@pytest.fixture
async def relay(source_of, major, tmp_path):
    return await initialized(await source_of(major), tmp_path)
