"""The URL, what a server's INFO means, and the receipt."""

import pytest

from cdc.errors import RequirementMissing, SinkUnavailable
from cdc.sinks.redis.address import Address, parse_url
from cdc.sinks.redis.keys import check_key, keys_of, state_key
from cdc.sinks.redis.receipt import Receipt
from cdc.sinks.redis.server import Durability, Server


def server(**fields):
    lines = [f"{name}:{v}" for name, v in {"redis_version": "8.8.0", **fields}.items()]
    return Server.parse("Redis", "\r\n".join(["# Server", *lines]).encode())


def test_url_is_decoded():
    address = parse_url(" rediss://me:p%40ss:word@[::1]:6380/2\n")

    assert address == Address(
        host="::1",
        port=6380,
        is_tls=True,
        database=2,
        user="me",
        password="p@ss:word",  # noqa: S106
    )
    assert address.shown == "Redis at [::1]:6380"
    assert parse_url("valkey://cache/").shown == "Redis at cache:6379"


@pytest.mark.parametrize(
    ("url", "cause"),
    [
        ("sentinel://:hunter2@a", "Sentinel"),
        ("redis+cluster://:hunter2@a", "Cluster"),
        ("redis://:hunter2/@a", "percent-encode"),
        ("rediss://:hunter2@a/0?ssl_cert_reqs=none", "CAFILE"),
        ("redis://:hunter2@a:70000", "port"),
    ],
)
def test_bad_url_names_the_cause_but_not_the_password(url, cause):
    with pytest.raises(ValueError, match=cause) as raised:
        parse_url(url)

    assert "hunter2" not in str(raised.value)


@pytest.mark.parametrize(
    ("fields", "error", "cause"),
    [
        ({"server_mode": "cluster"}, RequirementMissing, "Cluster"),
        ({"redis_mode": "sentinel"}, RequirementMissing, "Sentinel"),
        ({"redis_version": "6.2.6"}, RequirementMissing, "Redis 6.2.6"),
        ({"role": "slave"}, SinkUnavailable, "replica"),
        (
            {"maxmemory": 1, "maxmemory_policy": "allkeys-lru"},
            RequirementMissing,
            "lru",
        ),
    ],
)
def test_unusable_server_is_refused(fields, error, cause):
    with pytest.raises(error, match=cause):
        server(**fields).require_usable()


@pytest.mark.parametrize(("most", "policy"), [(0, "allkeys-lru"), (1, "volatile-lru")])
def test_policy_that_cannot_evict_streams_is_accepted(most, policy):
    assert server(maxmemory=most, maxmemory_policy=policy).require_usable() is None


@pytest.mark.parametrize(
    ("fields", "appendfsync", "has_waitaof", "disk"),
    [
        ({"aof_enabled": 0}, "always", True, ""),
        ({}, "no", True, ""),
        ({}, "", True, "fsync"),
        ({}, "everysec", False, "delay"),
        ({}, "always", False, "fsync"),
        ({"valkey_version": "9.1.0"}, "", True, "delay"),
    ],
)
def test_fsync_is_reported_only_if_the_server_can_confirm_it(
    fields, appendfsync, has_waitaof, disk
):
    found = server(**{"aof_enabled": 1, **fields})

    assert found.disk(appendfsync=appendfsync, has_waitaof=has_waitaof) == disk


def test_only_online_replicas_count():
    found = server(
        valkey_version="9", slave0="state=online", slave1="state=wait_bgsave"
    )

    assert (found.product, found.online_replicas) == ("Valkey 9", 1)
    assert str(Durability("fsync", 1)) == "fsync+replicas"
    assert str(Durability("", 0)) == "memory"


def test_rows_cannot_write_to_the_relays_own_redis_keys():
    assert all(map(check_key, (*keys_of("shop"), state_key("shop", "1"), "")))
    assert check_key("orders:{eu} ü") is None


def test_topics_of_appends_that_redis_lost_are_reported_once():
    receipt = Receipt(state_id="a").after(1, ["old", "both"]).after(2, ["both"])

    assert receipt.lost_topics(2) == []
    assert receipt.lost_topics(1) == ["both"]
    assert receipt.lost_topics(0) == ["old", "both"]
    assert receipt.rewound(1).lost_topics(1) == []


def test_record_of_appends_keeps_only_the_most_recent_topics():
    receipt = Receipt(state_id="a")
    for serial in range(1, 200):
        receipt = receipt.after(serial, ["busy", str(serial)])

    assert receipt.topics.keys() == {"busy", *map(str, range(151, 200))}
