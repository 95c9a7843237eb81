"""Real relays with the HTTP sink."""

import asyncio
import json
import re
import tomllib
from contextlib import asynccontextmanager
from dataclasses import dataclass
from pathlib import Path

import httpx
import pytest
from aiohttp import web
from cloudevents.core.bindings.http import HTTPMessage, from_http_event
from psycopg.conninfo import conninfo_to_dict, make_conninfo
from sqlalchemy import URL

from cdc.settings.loading import validated
from cdc.setup.check import check_all
from cdc.testing.contract import Destination
from tests.relays.contract import SinkContract
from tests.relays.harness import Relay
from tests.servers.receiver import Receiver
from tests.services.broker_examples import broker_example
from tests.unit.cdc.sinks.http.test_request import NEW
from tests.waiting import eventually
from walferry import Inbox

pytestmark = pytest.mark.postgres

GUIDE = Path(__file__).parents[3] / "docs" / "http.md"
PUBLISHED = "walferry_events_published_total"


@pytest.fixture
async def receiver():
    async with Receiver().listening() as listening:
        yield listening


@pytest.fixture
def postgres_dsn(postgres_servers):
    return postgres_servers["18"].dsn()


class TestContract(SinkContract):
    @pytest.fixture
    async def destination(self, receiver, proxy):
        way = await proxy("127.0.0.1", receiver.port)

        async def limited(seen):
            return web.Response(status=413 if len(seen.body) > 5000 else 200)

        async def received():
            return list(receiver.ids)

        @asynccontextmanager
        async def outage():
            await way.cut()
            yield
            await way.restore()

        receiver.respond = limited
        url = f"http://127.0.0.1:{way.port}/events"
        return Destination(
            settings={"CDC_SINK": "http", "CDC_HTTP_SINK__URL": url},
            received=received,
            outage=outage,
            too_large_bytes=5000,
        )


@dataclass(kw_only=True)
class Shop(Relay):
    receiver: Receiver

    def sink_settings(self):
        return {"CDC_SINK": "http", "CDC_HTTP_SINK__URL": f"{self.receiver.url}/events"}

    async def commit(self, count, keys, padding=0):
        """Commit ten events per transaction; event n has payload n and key n % keys."""
        await self.source.execute(f"""DO $$ BEGIN
            SET synchronous_commit = off;
            FOR low IN 0..{count - 1} BY 10 LOOP
                INSERT INTO outbox (aggregatetype, aggregateid, type, payload)
                SELECT 'order', mod(n, {keys}), 'Placed',
                       to_jsonb(n || repeat(' ', {padding}))
                  FROM generate_series(low, low + 9) AS n;
                COMMIT;
            END LOOP;
            RESET synchronous_commit; END $$""")

    def responds(self, status_of):
        async def respond(seen):
            return web.Response(status=status_of(int(json.loads(seen.body))))

        self.receiver.respond = respond

    async def has(self, count):
        await eventually(lambda: len(set(self.receiver.ids)) >= count, 60)


@pytest.fixture
async def shop(source_of, receiver):
    source = await source_of("18", "pgoutput")
    await source.create_outbox()
    return Shop(source=source, receiver=receiver)


def logged(relay, name):
    return [line for line in relay.log if line["event"] == name]


async def test_rejections_cause_no_reconnect_and_no_duplicate(shop, receiver):
    shop.responds(lambda n: 413 if n % 50 == 7 and n < 1000 else 200)
    async with shop.process(CDC_ON_REFUSED="park") as relay:
        await relay.streaming()
        await shop.commit(2000, keys=1000)
        await relay.shows("walferry_parked_events", 40)
        await relay.shows(PUBLISHED, 1960)
        assert len(receiver.ids) == 1960

        shop.responds(lambda _: 200)
        code, _, err = await shop.cdc("parked", "retry", "--all")
        assert code == 0, err
        await relay.shows(PUBLISHED, 2000)
        assert await relay.stop() == 0

    assert len(receiver.ids) == len(set(receiver.ids)) == 2000
    assert len(logged(relay, "event_parked")) == 20
    assert logged(relay, "retrying") == []
    assert len([one for one in relay.log if one.get("state") == "streaming"]) == 1


async def test_nothing_is_parked_if_the_receiver_rejects_everything(shop, receiver):
    shop.responds(lambda _: 400)
    await shop.commit(200, keys=100)
    async with shop.process(CDC_ON_REFUSED="park") as relay:
        await eventually(lambda: len(receiver.requests) > 32, 30)
        assert not (await relay.status())["ready"]
        shop.responds(lambda _: 200)
        await relay.shows(PUBLISHED, 200)
        assert await relay.stop() == 0

    assert logged(relay, "event_parked") == []


async def test_two_stuck_keys_do_not_fill_a_small_window(shop, receiver):
    shop.responds(lambda n: 503 if n in (0, 400) else 200)
    await shop.commit(1500, keys=1500, padding=2000)
    async with shop.process(CDC_WINDOW__BYTES="1048576") as relay:
        await shop.has(1498)

        async def both_are_reported():
            return "2 keys" in str((await relay.status())["troubles"])

        await eventually(both_are_reported)
        shop.responds(lambda _: 200)
        await shop.has(1500)
        assert await relay.stop() == 0

    assert len(receiver.ids) == 1500


async def test_sigterm_during_a_backlog_exits_cleanly_with_few_duplicates(
    shop, receiver
):
    is_open = asyncio.Event()

    async def held(_seen):
        await is_open.wait()

    receiver.respond = held
    await shop.commit(2000, keys=2000)
    async with shop.process() as relay:
        await eventually(lambda: receiver.requests, 30)
        stopping = asyncio.create_task(relay.stop())
        await relay.logged(event="state", state="draining")
        is_open.set()
        assert await stopping == 0
    assert 0 < len(receiver.ids) < 1000

    async with shop.process() as relay:
        await shop.has(2000)
        assert await relay.stop() == 0
    # Only a transaction that spans the last finished batch is repeated.
    assert len(receiver.ids) < 2010


async def test_resnapshot_sends_what_a_lost_slot_missed(shop, receiver):
    async with shop.process() as relay:
        await relay.streaming()
        await shop.commit(20, keys=3)
        await relay.shows(PUBLISHED, 20)
        assert await relay.stop() == 0
    await shop.source.drop_slot()
    await shop.commit(100, keys=3)
    async with shop.process() as relay:
        await relay.logged(event="giving_up", kind="slot_lost")
    assert len(receiver.ids) == 20

    code, _, err = await shop.cdc("resnapshot", "--yes")

    assert code == 0, err
    # The first 20 may be resent, and a slow key may resend its share late.
    published = receiver.ids[:20]
    recovered = [
        int(json.loads(one.body))
        for one in receiver.requests
        if one.headers["webhook-id"] not in published
    ]
    for key in range(3):
        assert [n for n in recovered if n % 3 == key] == [*range(key, 100, 3)]
    assert "walferry-replay" in receiver.requests[-1].headers
    async with shop.process() as relay:
        await relay.streaming()
        await shop.commit(10, keys=3)
        await shop.has(130)
        assert await relay.stop() == 0
    rows = await shop.source.fetch("SELECT id::text FROM outbox")
    assert set(receiver.ids) == {row["id"] for row in rows}


async def test_snapshot_parks_rejected_rows_in_order_and_resends_no_other(
    shop, receiver
):
    """The rows span several chunks, and nothing follows the last one, which fails."""
    statuses = {7: 422, 60: 403, 1199: 404}
    shop.responds(lambda n: statuses.get(n, 200))
    await shop.commit(1200, keys=400, padding=2000)
    shop.overrides |= {"CDC_ON_REFUSED": "park", "CDC_HTTP_SINK__MAX_ATTEMPTS": "2"}
    await shop.source.drop_slot()
    async with shop.process(CDC_SNAPSHOT="outbox") as relay:
        await relay.shows("walferry_parked_events", 7)
        await relay.streaming()
        assert len(receiver.ids) == 1193

        shop.responds(lambda _: 200)
        code, _, err = await shop.cdc("parked", "retry", "--all")
        assert code == 0, err
        await shop.has(1200)

    assert len(receiver.ids) == 1200
    retried = [int(json.loads(one.body)) for one in receiver.requests[-7:]]
    assert sorted(retried, key=lambda n: n % 400) == [7, 407, 807, 60, 460, 860, 1199]


@pytest.mark.parametrize(
    ("policy", "status", "headers"),
    [("stop", 503, {"Retry-After": "3600"}), ("skip", 422, {})],
)
async def test_rows_that_hold_up_a_recovery_can_be_parked_as_the_log_says(
    shop, receiver, policy, status, headers
):
    """Two of five keys fail. The relay is not restarted, so no row is sent twice."""

    async def respond(seen):
        if int(json.loads(seen.body)) % 5 < 2:
            return web.Response(status=status, headers=headers)
        return web.Response()

    receiver.respond = respond
    await shop.commit(20, keys=5)
    await shop.source.drop_slot()
    async with shop.process(CDC_SNAPSHOT="outbox", CDC_ON_REFUSED=policy) as relay:
        remedy = (await relay.logged(event="delivery_delayed"))["remedy"]
        (command,) = re.findall(r"cdc (parked park [\w-]+)", remedy)
        assert command in json.dumps(await relay.status())

        await shop.output(*command.split())

        await relay.streaming()
        await relay.shows("walferry_parked_events", 8)
        shop.responds(lambda _: 200)
        await shop.output("parked", "retry", "--all")

    assert len(receiver.ids) == len(set(receiver.ids)) == 20
    retried = [int(json.loads(seen.body)) for seen in receiver.requests[-8:]]
    assert sorted(retried, key=lambda n: n % 5) == [0, 5, 10, 15, 1, 6, 11, 16]


async def test_request_to_park_all_is_withdrawn_if_nobody_answers(shop):
    await shop.output("init")

    await shop.output("parked", "park", "--all", "--wait", "1s", code=2)

    records = await shop.source.fetch("SELECT document FROM walferry_parked")
    assert records == [{"document": None}]


async def test_one_command_parks_a_tenant_that_is_down_without_a_restart(
    shop, receiver
):
    """Its twelve keys come last, so the topic counts as down."""
    shop.responds(lambda n: 200 if n < 8 else 503)
    await shop.commit(20, keys=20)
    await shop.output("init")
    async with shop.process() as relay:
        await relay.logged(event="delivery_delayed")

        async def remedy():
            status = await shop.cdc("status")
            return re.search(r"cdc (parked park --all)", status[1])

        out = await shop.output(*(await eventually(remedy, 60))[1].split())

        assert all(f"key {key} " in out for key in range(8, 20))
        await relay.shows("walferry_parked_events", 12)
        await relay.shows("walferry_oldest_unacked_seconds", 0)
        shop.responds(lambda _: 200)
        await shop.output("parked", "retry", "--all")

    assert len(receiver.ids) == len(set(receiver.ids)) == 20


@pytest.mark.parametrize("status", [404, 503])
async def test_waiting_event_can_be_parked_as_the_log_says(shop, status):
    shop.responds(lambda n: status if n == 9 else 200)
    await shop.commit(10, keys=1)
    code, _, err = await shop.cdc("init")
    assert code == 0, err
    async with shop.process(CDC_GRACE_S="1") as relay:
        await relay.logged(event="delivery_delayed")
        assert (await relay.status())["troubles"]
        remedy = logged(relay, "delivery_delayed")[0]["remedy"]
        assert (await relay.status())["problems"][0]["remedy"] == remedy
        (command,) = re.findall(r"cdc (parked park [\w-]+)", remedy)
        code, out, err = await shop.cdc(*command.split())
        assert code == 0, err
        assert "restart" in out
        await relay.stop()

    async with shop.process() as relay:
        await relay.shows("walferry_parked_events", 1)


async def test_documented_cloudevents_settings_give_valid_cloudevents(shop, receiver):
    page = GUIDE.with_name("kafka.md").read_text().partition("## CloudEvents")[2]
    record = tomllib.loads(re.findall(r"(?s)```toml\n(.*?)```", page)[0])["record"]
    async with shop.process(
        CDC_RECORD__TIME_FORMAT=record["time_format"],
        CDC_RECORD__HEADERS=json.dumps(record["headers"]),
    ):
        sent = await shop.source.insert_event(payload={"total": 7})
        await shop.has(1)

    (seen,) = receiver.requests
    read = from_http_event(HTTPMessage(dict(seen.headers), seen.body))
    assert (read.get_id(), read.get_data()) == (sent, {"total": 7})
    assert read.get_source().startswith("/shop/")


async def test_check_warns_of_colliding_ids_and_a_short_secret(shop):
    async def warnings(**settings):
        results = await check_all(validated(shop.settings(**settings)))
        return {one.name for one in results if one.status == "warning"}

    for table in "ab":
        await shop.source.execute(
            f"CREATE TABLE {table} (id bigserial PRIMARY KEY, aggregatetype text,"
            " aggregateid text, type text, payload jsonb)"
        )
    shop.overrides["CDC_OUTBOX__TABLES"] = "public.a,public.b"
    ours = {"http.event_ids", "http.signing_secrets"}
    assert await warnings(CDC_HTTP_SINK__SIGNING_SECRETS="whsec_c2hvcnQ=") >= ours

    await shop.source.execute("ALTER TABLE b ALTER id SET DEFAULT nextval('a_id_seq')")
    assert not await warnings(CDC_HTTP_SINK__SIGNING_SECRETS=NEW) & ours


async def test_restricted_role_can_park_after_a_stop(source_of, receiver, topic):
    source = await source_of("18", "pgoutput")
    shop = Shop(source=source, receiver=receiver)
    await source.execute(
        f"CREATE ROLE {topic} LOGIN REPLICATION;"
        f" ALTER DEFAULT PRIVILEGES GRANT ALL ON TABLES TO {topic}"
    )
    try:
        code, _, err = await shop.cdc("init")
        assert code == 0, err
        shop.overrides["CDC_POSTGRES__DSN"] = make_conninfo(source.dsn, user=topic)
        shop.overrides["CDC_HTTP_SINK__MAX_ATTEMPTS"] = "1"
        shop.responds(lambda n: 200 if n else 422)
        await shop.commit(10, keys=10)
        async with shop.process() as relay:
            assert await relay.exited() == 5
        remedy = logged(relay, "giving_up")[0]["remedy"]
        (command,) = re.findall(r"cdc (parked park [\w-]+)", remedy)

        code, _, err = await shop.cdc(*command.split())

        assert code == 0, err
        async with shop.process() as relay:
            await relay.streaming()
            await relay.shows("walferry_parked_events", 1)
            await shop.has(9)
    finally:
        await source.execute(f"DROP OWNED BY {topic}; DROP ROLE {topic}")


async def test_documented_request_is_what_arrives(shop, receiver):
    shown = re.findall(r"(?s)```http\n(.*?)\n```", GUIDE.read_text())[0]
    head, body = shown.split("\n\n")
    request_line, *lines = head.splitlines()
    headers = dict(line.split(": ") for line in lines)

    async with shop.process():
        await shop.source.execute(
            "INSERT INTO outbox (id, aggregatetype, aggregateid, type, payload) VALUES"
            f" ('{headers['webhook-id']}', 'order', '4711', 'OrderPlaced', '{body}')"
        )
        await shop.has(1)

    (seen,) = receiver.requests
    assert (seen.target, seen.body.decode()) == (request_line.split()[1], body)
    assert {name: seen.headers[name] for name in headers} == headers


async def test_documented_receiver_applies_each_event_once(shop, receiver, monkeypatch):
    source = shop.source
    await source.execute(Inbox.create_table() + "; CREATE TABLE invoice (total int)")
    url = URL.create("postgresql+psycopg", query=conninfo_to_dict(source.dsn))
    monkeypatch.setenv("DATABASE_URL", url.render_as_string(hide_password=False))
    monkeypatch.setenv("SIGNING_SECRETS", NEW)
    example = {}
    exec(broker_example("http_receiver"), example)  # noqa: S102
    transport = httpx.ASGITransport(example["api"])
    client = httpx.AsyncClient(transport=transport, base_url=receiver.url)

    async def post(seen):
        headers = [*seen.headers.items()]
        response = await client.post(seen.target, headers=headers, content=seen.body)
        return response.status_code

    async def lose_first_response(seen):
        status = await post(seen)
        return web.Response(status=status if len(receiver.requests) > 1 else 502)

    receiver.respond = lose_first_response
    try:
        async with client, shop.process(CDC_HTTP_SINK__SIGNING_SECRETS=NEW):
            await source.insert_event(type="OrderPlaced", payload={"total": 7})
            await source.insert_event(type="OrderShipped", payload={"order": None})
            await shop.has(2)
            assert await post(receiver.requests[0]._replace(body=b"{}")) == 401
            assert len(receiver.requests) == 3
            example["IGNORED_TYPES"].clear()
            statuses = [await post(seen) for seen in receiver.requests]
    finally:
        await example["engine"].dispose()

    assert sorted(statuses) == [204, 204, 503]
    assert await source.fetch("SELECT total FROM invoice") == [{"total": 7}]
