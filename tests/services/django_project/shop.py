"""The project's tasks and view."""

from celery import Celery
from django.db import connection
from django.http import HttpResponse
from django.urls import path

from walferry import emit

app = Celery("shop", broker="memory://", amqp="walferry.celery:OutboxAMQP")
strict = Celery(
    broker="memory://", amqp="walferry.celery:StrictOutboxAMQP", set_as_current=False
)


@app.task(name="shop.mail")
def mail(order, *, copy=None):
    return order, copy


def place(_request=None):
    emit(connection, "order", 1, "OrderPlaced", {"total": 12})
    mail.delay(1, copy="ü")
    return HttpResponse()


urlpatterns = [path("", place)]
