"""The HTTP sink against gunicorn with Django, and uvicorn behind nginx."""

import json

import pytest

from cdc.errors import RecordRefused
from cdc.local import PortLease
from cdc.outbox import batch_of
from tests.integration.sinks.http.test_requests import sink_for
from tests.servers.web_servers import gunicorn, nginx, uvicorn
from tests.unit.cdc.sinks.http.test_request import NEW, event
from tests.waiting import eventually

RECORD = """
import json, os, time
from walferry.webhook import read_request

def record(headers, body):
    message = read_request(headers, body, secrets=os.environ["SECRETS"])
    time.sleep(message.json().get("work_s", 0))
    own = {name: value.decode() for name, value in message.headers}
    with open("received", "a") as file:
        print(json.dumps(own | {"api key": headers.get("x-api-key")}), file=file)
"""
DJANGO = """
from django.conf import settings
from django.core.wsgi import get_wsgi_application
from django.http import HttpResponse
from django.urls import path

def receive(request):
    record(request.headers, request.body)
    return HttpResponse(status=204)

urlpatterns = [path("order", receive)]
settings.configure(ROOT_URLCONF=__name__, ALLOWED_HOSTS=["127.0.0.1"], SECRET_KEY="-")
application = get_wsgi_application()
"""
FASTAPI = """
from fastapi import FastAPI, Request

application = FastAPI()

@application.post("/order", status_code=204)
async def receive(request: Request):
    record(request.headers, await request.body())
"""
HEADERS = {
    "tenant_id": "7",
    "tenant-id": "8",
    "userId": "a b&c=d",
    "app.region": "é",
    "ce_source": "/shop",
    "empty_one": "",
    "plain": "1",
}


def received(folder):
    lines = (folder / "received").read_text().splitlines()
    return [json.loads(line) for line in lines]


def sink_at(url, **settings):
    fixed = {"X-API-Key": "sample"}
    return sink_for(url + "/{topic}", signing_secrets=NEW, headers=fixed, **settings)


async def assert_headers_arrive(url, folder):
    sent = event(*[(name, value.encode()) for name, value in HEADERS.items()])
    async with sink_at(url) as sink:
        await sink.send(sent)

    expected = {name: value.decode() for name, value in sent.headers}
    expected |= {"content-type": "application/json", "api key": "sample"}
    assert received(folder) == [expected]


def backlog(count, topic="order", value=b"{}"):
    events = [event(event_id=f"e{n}", key=None, value=value) for n in range(count)]
    return batch_of([one._replace(topic=topic) for one in events])


@pytest.fixture
async def django(tmp_path):
    (tmp_path / "shop.py").write_text(RECORD + DJANGO)
    async with gunicorn(tmp_path, "shop:application", SECRETS=f"v1,{NEW}") as url:
        yield url


async def test_django_behind_gunicorn_gets_every_header(django, tmp_path):
    await assert_headers_arrive(django, tmp_path)


@pytest.mark.slow
async def test_single_gunicorn_worker_catches_up_with_a_backlog(django, tmp_path):
    """Sixteen requests at once take twice the timeout."""
    async with sink_at(django, timeout_s=2) as sink:
        await (await sink.publish(backlog(50, value=b'{"work_s": 0.25}')))

    ids = [one["id"] for one in received(tmp_path)]
    assert len(set(ids)) == 50
    assert len(ids) < 100


async def test_uvicorn_behind_nginx_gets_its_events_while_another_route_is_down(
    tmp_path,
):
    (tmp_path / "shop.py").write_text(RECORD + FASTAPI)
    with PortLease() as closed:
        mail = f"http://127.0.0.1:{closed.port}"
        async with (
            uvicorn(tmp_path, "shop:application", SECRETS=NEW) as shop,
            nginx(tmp_path, {"/order": shop, "/mail": mail}) as url,
            sink_at(url, max_attempts=1) as sink,
        ):
            await assert_headers_arrive(url, tmp_path)
            with pytest.raises(RecordRefused, match="413"):
                await sink.send(event(value=b" " * (2 << 20)))

            stuck = await sink.publish(backlog(100, "mail"))
            await eventually(lambda: "502" in str(sink.troubles))
            await (await sink.publish(backlog(100)))
            assert not stuck.done()

    assert len(received(tmp_path)) == 101
