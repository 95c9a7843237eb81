"""The URL, what a server's INFO means, and the watermark."""

from pathlib import Path

import pytest
from pydantic import TypeAdapter

from cdc.errors import RequirementMissing, SinkDenied, SinkUnavailable
from cdc.sinks.redis.address import Address, Tls, parse_url
from cdc.sinks.redis.checks import first_start_refusal
from cdc.sinks.redis.keys import check_key, keys_of, state_key
from cdc.sinks.redis.replies import error_of
from cdc.sinks.redis.server import Durability, Server
from cdc.sinks.redis.settings import RedisSettings
from cdc.sinks.redis.watermark import Watermark


def server(**fields):
    lines = [f"{name}:{v}" for name, v in {"redis_version": "8.8.0", **fields}.items()]
    return Server.parse("Redis", "\r\n".join(["# Server", *lines]).encode())


def test_url_is_decoded():
    address = parse_url(" rediss://me:p%40ss:word@[::1]:6380/2\n")

    assert address == Address(
        host="::1",
        port=6380,
        tls=Tls(),
        database=2,
        user="me",
        password="p@ss:word",  # noqa: S106
    )
    assert address.shown == "Redis at [::1]:6380"
    assert parse_url("valkey://cache/").shown == "Redis at cache:6379"


@pytest.mark.parametrize(
    ("query", "tls"),
    [
        ("ssl_cert_reqs=required&socket_timeout=5", Tls()),
        ("ssl_cert_reqs=CERT_OPTIONAL", Tls()),
        ("ssl_cert_reqs=none", Tls(checks_certificate=False, checks_host=False)),
        ("ssl_cert_reqs=CERT_NONE", Tls(checks_certificate=False, checks_host=False)),
        ("ssl_check_hostname=False", Tls(checks_host=False)),
        (
            "ssl_ca_certs=%2Fca&ssl_certfile=/crt&ssl_keyfile=/key",
            Tls(cafile=Path("/ca"), certfile=Path("/crt"), keyfile=Path("/key")),
        ),
    ],
)
def test_celerys_tls_options_apply(query, tls):
    assert parse_url(f"rediss://a/0?{query}").tls == tls


@pytest.mark.parametrize(
    "url",
    [
        "redis+socket://:secret@/run/redis.sock?virtual_host=3",
        "unix:///run/redis.sock?db=3&password=secret",
    ],
)
def test_url_may_name_a_unix_socket(url):
    address = parse_url(url)

    assert address.shown == "Redis at /run/redis.sock"
    assert (address.database, address.password) == (3, "secret")


@pytest.mark.parametrize(
    ("reply", "error", "named"),
    [
        ("ACL failure in script: no permissions", SinkDenied, "ACL rules"),
        ("DB index is out of range", SinkUnavailable, "CDC_REDIS__URL"),
        ("Unknown Redis command called from script", SinkUnavailable, "enable"),
        ("This Redis command is not allowed from script", SinkUnavailable, "enable"),
        ("Keys in request don't hash to the same slot", SinkUnavailable, "shard"),
        (
            "Can not run script with write flag on readonly replica",
            SinkUnavailable,
            "primary",
        ),
        ("something else", SinkUnavailable, "log"),
    ],
)
def test_remedy_fits_the_reply(reply, error, named):
    found = error_of("Redis", reply)

    assert isinstance(found, error)
    assert named in found.hint


@pytest.mark.parametrize(
    ("policy", "evictable"), [("volatile-ttl", {2: 40}), ("noeviction", {})]
)
def test_only_a_volatile_policy_makes_expiring_keys_evictable(policy, evictable):
    found = server(
        maxmemory_policy=policy,
        db0="keys=9,expires=0,avg_ttl=0,subexpiry=3",
        db2="keys=50,expires=40,avg_ttl=7",
        used_memory=100,
        mem_not_counted_for_evict=30,
        run_id="abc",
    )

    assert found.evictable_keys == evictable
    assert (found.used_memory, found.run_id) == (70, "abc")


def test_keys_are_counted_across_databases():
    info = b"expired_keys:9\r\ndb0:keys=3,expires=0\r\ndb2:keys=50,expires=40\r\n"

    assert Server.parse("Redis", info).key_count == 53


def test_watermark_of_0_3_0_is_read():
    stored = {"state_id": "a", "serial": 1, "topics": {"orders": 1}}

    watermark = TypeAdapter(Watermark).validate_python(stored)

    assert watermark == Watermark(state_id="a").after(1, ["orders"])


@pytest.mark.parametrize(
    ("url", "cause"),
    [
        ("sentinel://:hunter2@a", "Sentinel"),
        ("redis+cluster://:hunter2@a", "Cluster"),
        ("redis://:hunter2/@a", "percent-encode"),
        ("redis://:hunter2@a/0?ssl_cert_reqs=none", "rediss://"),
        ("rediss://:hunter2@a/0?ssl_cert_reqs=maybe", "ssl_cert_reqs"),
        ("rediss://:hunter2@a/0?ssl_validate_ocsp=x", "ssl_validate_ocsp"),
        ("redis://user:1?hunter2=x", "option"),
        ("redis://:hunter2@a?db=first", "number"),
        ("redis://:hunter2@a/0;redis://b/0", "one server"),
        ("amqp://a", "Unix socket$"),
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
        ({"maxmemory_policy": "allkeys-lfu"}, RequirementMissing, "lfu"),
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


@pytest.mark.parametrize(
    ("fields", "settings", "is_refused"),
    [
        ({"aof_enabled": 0, "connected_slaves": 0}, {}, True),
        ({"aof_enabled": 0}, {"require_persistence": False}, False),
        ({"aof_enabled": 0}, {"min_replicas": 1}, False),
        ({"aof_enabled": 0, "connected_slaves": 1}, {}, False),
        ({"aof_enabled": 1}, {}, False),
        ({}, {}, False),  # a hosted server that does not say
    ],
)
def test_first_start_needs_persistence(fields, settings, is_refused):
    refusal = first_start_refusal(server(**fields), RedisSettings(**settings))

    assert (refusal is not None) == is_refused


def test_watermark_is_new_until_a_server_or_a_write_is_recorded():
    assert Watermark(state_id="a").is_new
    assert not Watermark(state_id="a", run_id="b").is_new
    assert not Watermark(state_id="a").after(1, ["orders"]).rewound(0).is_new


def test_topics_of_appends_that_redis_lost_are_reported_once():
    watermark = Watermark(state_id="a").after(1, ["old", "both"]).after(2, ["both"])

    assert watermark.lost_topics(2) == []
    assert watermark.lost_topics(1) == ["both"]
    assert watermark.lost_topics(0) == ["old", "both"]
    assert watermark.rewound(1).lost_topics(1) == []


def test_record_of_appends_keeps_only_the_most_recent_topics():
    watermark = Watermark(state_id="a")
    for serial in range(1, 200):
        watermark = watermark.after(serial, ["busy", str(serial)])

    assert watermark.topics.keys() == {"busy", *map(str, range(151, 200))}
