"""The events and servers behind the recorded SQS and SNS messages and delayed rows."""

from contextlib import closing, contextmanager

from cdc.demo.queues import create_queue, subscribe, take_messages
from cdc.local import LocalSns
from cdc.local.aws import aws_environment

SCHEDULE = """
import datetime, os, celery, psycopg, walferry
from walferry.celery import tasks_in
app = celery.Celery(broker="amqp://127.0.0.1:1", amqp="walferry.celery:DelayedOutboxAMQP")
with psycopg.connect(os.environ["CDC_POSTGRES__DSN"]) as database, tasks_in(database):
    for name, year in ("due", 2020), ("later", 2100):
        at = datetime.datetime(year, 1, 1, tzinfo=datetime.UTC)
        walferry.emit(database, "order", name, "Overdue", ["café"], headers={"tenant": "acme"}, at=at, name=name)
    app.send_task("shop.remind", ["café"], eta=at, task_id="task", origin="shop")
"""  # noqa: E501


@contextmanager
def local_queue(sink):
    """Yield a relay's settings, and a function that returns all messages so far."""
    with LocalSns() as server, closing(server.client("sqs")) as sqs:
        url, messages = create_queue(sqs, "orders"), []
        settings = aws_environment(server.url) | {"CDC_SINK": sink}
        settings[f"CDC_{sink.upper()}__ENDPOINT_URL"] = server.url
        if sink == "sqs":
            settings["CDC_SQS__QUEUE"] = "orders"
        else:
            with closing(server.client("sns")) as sns:
                topic = subscribe(sns, sqs, url, RawMessageDelivery="true")
            settings["CDC_SNS__TOPIC"] = topic

        def received():
            messages.extend(take_messages(sqs, url))
            return sorted(messages, key=lambda one: one["Body"])

        yield settings, received
