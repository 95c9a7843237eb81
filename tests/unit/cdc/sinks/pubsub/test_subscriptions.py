"""Which subscriptions receive a topic's events."""

import pytest
from google.pubsub_v1 import Subscription

from cdc.sinks.pubsub.subscriptions import is_attached


@pytest.mark.parametrize(
    ("theirs", "ours", "expected"),
    [
        ("shop", "shop", True),
        ("staging", "shop", False),
        ("123", "456", False),
        ("shop", "123", True),
        ("123", "shop", True),
    ],
)
def test_projects_must_match_unless_only_one_is_a_number(theirs, ours, expected):
    subscription = Subscription(topic=f"projects/{theirs}/topics/orders")

    assert is_attached(subscription, f"projects/{ours}/topics/orders") is expected
