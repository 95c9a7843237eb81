"""The shop of ``shop.py``, with tasks that send tasks in their transactions."""

import os

import psycopg

from tests.services.shop import make_app
from walferry import Inbox
from walferry.celery import tasks_in

URL = os.environ["SHOP_BROKER"]
app = make_app(URL, amqp="walferry.celery:DelayedOutboxAMQP", backend=URL)
RECORD = "INSERT INTO done VALUES (%s, %s)"


@app.task(name="remind", bind=True)
def remind(self, option, step):
    """Run twice, and then wait for days. ``option`` says how the task is named."""
    with psycopg.connect(os.environ["SHOP_DATABASE"]) as link, tasks_in(link):
        if option == "task_id" or Inbox("shop").take(link, self.request.id):
            link.execute(RECORD, (option, step))
            countdown = 0.1 if step == 1 else 3 * 86400
            self.apply_async(
                (option, step + 1), countdown=countdown, **{option: option}
            )


@app.task(name="falter", bind=True)
def falter(self, step):
    """Retry, and then replace itself twice; each rolls the transaction back."""
    with psycopg.connect(os.environ["SHOP_DATABASE"]) as link, tasks_in(link):
        link.execute(RECORD, ("falter", step))
        if step == 1:
            self.retry([2], countdown=0.1)
        if step < 4:
            self.replace(self.si(step + 1))
