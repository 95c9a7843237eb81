"""A worker of ``shop.py`` on a local SQS, without walferry's Celery class."""

import json
import os

from tests.services.shop import make_app

app = make_app(os.environ["AWS_ENDPOINT_URL"].replace("http://", "sqs://"))
app.conf.broker_transport_options = json.loads(os.environ["SHOP_OPTIONS"])
