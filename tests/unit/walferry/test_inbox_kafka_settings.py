"""confluent_settings() adds what keeps events, and refuses what would lose them."""

import pytest

from walferry import UsageError
from walferry.inbox import confluent_settings

SAFE = {
    "enable.auto.commit": False,
    "enable.auto.offset.store": False,
    "auto.offset.reset": "earliest",
}


@pytest.mark.parametrize(
    "own",
    [
        {},
        SAFE,
        {"enable.auto.commit": "False", "enable.auto.offset.store": 0},
        {"auto.offset.reset": "smallest"},
    ],
)
def test_returns_a_safe_copy(own):
    given = {"group.id": "billing", **own}

    assert confluent_settings(given) == {"group.id": "billing", **SAFE}
    assert given == {"group.id": "billing", **own}


@pytest.mark.parametrize(
    ("own", "name"),
    [
        ({"enable.auto.commit": True}, "enable.auto.commit"),
        ({"enable.auto.offset.store": "true"}, "enable.auto.offset.store"),
        ({"auto.offset.reset": "latest"}, "auto.offset.reset"),
        ({"topic.auto.offset.reset": "end"}, "topic.auto.offset.reset"),
        ({"default.topic.config": {"auto.offset.reset": "largest"}}, "offset.reset"),
    ],
)
def test_names_a_contradiction(own, name):
    with pytest.raises(UsageError, match=name):
        confluent_settings(own)
