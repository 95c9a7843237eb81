"""Parsing AMQP URLs."""

import pytest

from cdc.sinks.rabbitmq.address import parse_url


def test_url_gives_user_password_nodes_and_virtual_host() -> None:
    address = parse_url("amqps://shop%40x:p%2Fw%3A1@one,two:5673,[::1]:5/a%2Fb")

    assert address.hosts == (("one", 5671), ("two", 5673), ("::1", 5))
    assert (address.is_tls, address.vhost) == (True, "a/b")
    assert (address.user, address.password) == ("shop@x", "p/w:1")
    assert address.shown == "one:5671,two:5673,::1:5"


def test_url_defaults_match_rabbitmq_clients() -> None:
    address = parse_url("amqp://localhost")

    assert address.hosts == (("localhost", 5672),)
    assert (address.user, address.password, address.vhost) == ("guest", "guest", "/")


def test_password_may_be_empty_and_is_never_shown() -> None:
    assert parse_url("amqp://user:@host").password == ""
    assert "secret" not in repr(parse_url("amqp://user:secret@host"))


@pytest.mark.parametrize(
    "url",
    [
        "http://host",
        "host:5672",
        "amqp://",
        "amqp://u:secret@",
        "amqp://u:secret@a:b:c",
        "amqp://u:secret@host:0",
        "amqp://u:secret@host:99999",
    ],
)
def test_invalid_url_error_omits_the_password(url: str) -> None:
    with pytest.raises(ValueError, match=r"must be amqp://user|is not host:port") as no:
        parse_url(url)

    assert "secret" not in str(no.value)


@pytest.mark.parametrize("path", ["", "/", "//", "/%2F"])
def test_spellings_of_the_default_virtual_host(path):
    assert parse_url(f"amqp://host:5672{path}").vhost == "/"
