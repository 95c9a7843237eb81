import pytest

from tests.relays.erasing import Shop
from walferry import Inbox


@pytest.fixture
async def shop_of(source_of, tmp_path):
    """Create a relay that parks, with an inbox in its database."""

    async def make(version="18", ddl="", **settings):
        source = await source_of(version)
        await source.execute(f"{Inbox.create_table()}; {ddl}")
        overrides = {"CDC_ON_REFUSED": "park", **settings}
        shop = Shop(source=source, path=tmp_path / "events", overrides=overrides)
        await shop.succeeds("init", "--yes")
        return shop

    return make
