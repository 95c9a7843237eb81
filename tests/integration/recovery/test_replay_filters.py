"""``cdc replay`` publishes only the types, topics and ids that it is given."""

import json
import shlex

import pytest

from tests.guides import section
from tests.integration.audit.test_kafka import KafkaRelay
from tests.relays.to_file import FileRelay

pytestmark = pytest.mark.postgres

USAGE = 2


@pytest.fixture
async def shop(source_of, tmp_path):
    shop = FileRelay(source=await source_of("18"), path=tmp_path / "events.jsonl")
    await shop.succeeds("init", "--yes")
    return shop


async def replayed(shop, *options, **changes):
    before = len(shop.ids())
    await shop.succeeds("replay", *options, "--yes", **changes)
    return shop.ids()[before:]


async def test_types_and_topics_narrow_the_other_filters(shop):
    insert = shop.source.insert_event
    placed = await insert("order", "1", type="OrderPlaced")
    refunded = await insert("order", "1", type="OrderRefunded")
    other_key = await insert("order", "2", type="OrderRefunded")
    ticket = await insert("ticket", "1", type="OrderRefunded")
    await shop.run_once(4)
    manual = section("docs/recovery.md", "Publishing rows again").splitlines()
    (example,) = (line for line in manual if line.startswith("cdc replay --since 7d"))
    both = "--type", "OrderRefunded", "--type", "OrderPlaced"

    assert await replayed(shop, *shlex.split(example)[2:]) == [refunded, other_key]
    assert await replayed(shop, *both, "--key", "1") == [placed, refunded, ticket]
    assert await replayed(shop, "--topic", "outbox.event.ticket") == [ticket]
    assert "no row matches" in await shop.succeeds("replay", "--type", "Refundd")
    await shop.output("replay", "--unproven", *both, code=USAGE)


async def test_invalid_row_counts_for_every_topic_but_only_for_its_type(shop):
    placed = await shop.source.insert_event("order", type="Placed")
    await shop.run_once(1)
    await shop.source.insert_event("x" * 300, type="Refunded")

    by_type = await replayed(shop, "--type", "Placed")
    by_topic = await shop.succeeds(
        "replay", "--topic", "outbox.event.order", "--park", "--json"
    )

    assert by_type == [placed]
    assert json.loads(by_topic)["withheld"] == {"rejected": 1}


async def test_list_of_ids_in_another_encoding_is_refused(shop, tmp_path):
    event_id, path = await shop.source.insert_event(), tmp_path / "ids.txt"
    await shop.run_once(1)
    path.write_text(f"{event_id}\r\n", "utf-16-le")

    refusal = await shop.output("replay", "--ids-from", str(path), code=USAGE)
    path.write_text(f"{event_id}\r\n", "utf-8-sig")

    assert "UTF-8" in refusal
    assert await replayed(shop, "--ids-from", str(path)) == [event_id]


@pytest.mark.kafka
async def test_type_is_refused_for_a_compacted_topic(source_of, kafka, topic, topics):
    source = await source_of("18")
    shop = KafkaRelay(source=source, servers=kafka.bootstrap_servers, prefix=topic)
    orders, prices = [await topics.create(f"{topic}.{n}") for n in ("order", "price")]
    await topics.configure(prices, cleanup_policy="compact")
    await shop.succeeds("init", "--yes")
    await source.insert_event("order", type="Changed")
    await source.insert_event("price", type="Changed")
    changed = "replay", "--type", "Changed"

    refusal = await shop.output(*changed, code=USAGE)
    await shop.output(*changed, "--topic", prices, code=USAGE)
    assert await topics.read_to_end(orders) == await topics.read_to_end(prices) == []

    await shop.succeeds(*changed, "--topic", orders)
    await shop.succeeds("replay", "--topic", prices)

    assert prices in refusal
    assert [len(await topics.read_to_end(name)) for name in (orders, prices)] == [1, 1]
