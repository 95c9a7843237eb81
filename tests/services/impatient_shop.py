"""The shop of ``shop.py``, whose workers redeliver a task after five seconds."""

import os

from tests.services.shop import make_app

app = make_app(os.environ["SHOP_BROKER"])
app.conf.broker_transport_options = {"visibility_timeout": 5}
