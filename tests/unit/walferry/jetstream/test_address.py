"""URLs with several servers and a login, which no message may show."""

import pytest

from walferry.errors import UsageError
from walferry.jetstream.access import Access
from walferry.jetstream.address import parse_url


@pytest.mark.parametrize(
    "url",
    [
        "nats://a:4222,nats://b:4222",
        " NATS://a, nats://b/ ,\n",
        "nats://a,b",
        "a:4222, b:4222",
        "nats://a nats://b nats://a",
    ],
)
def test_servers_may_be_listed_as_people_type_them(url):
    address = parse_url(url)

    assert address.servers == ("a:4222", "b:4222")
    assert address.masked_url == "nats://a:4222,nats://b:4222"
    assert address.shown == "NATS at a:4222, b:4222"


@pytest.mark.parametrize(
    ("login", "user", "password", "masked"),
    [
        ("me:s3cret", "me", "s3cret", "me:***"),
        ("me:s3%2Fc%40r%25t", "me", "s3/c@r%t", "me:***"),
        ("me:12,s3/c@r:t?#", "me", "12,s3/c@r:t?#", "me:***"),
        ("s3cret", "s3cret", None, "***"),
    ],
)
@pytest.mark.parametrize(
    "form", ["tls://{0}@a,tls://{0}@[::1]:7", "tls://{0}@a,[::1]:7"]
)
def test_login_applies_to_all_servers(form, login, user, password, masked):
    address = parse_url(form.format(login))

    assert (address.user, address.password) == (user, password)
    assert address.masked_url == f"tls://{masked}@a:4222,tls://{masked}@[::1]:7"
    assert "s3" not in repr(address) + repr(Access(form.format(login)))


@pytest.mark.parametrize(
    ("url", "problem"),
    [
        ("", "must be nats://"),
        ("nats://me:s3cret", "must be nats://"),
        ("wss://me:s3cret@a", "must be nats://"),
        ("nats://me:s3cret@a/outbox", "must be nats://"),
        ("nats://me:s3cret@a:70000", "port"),
        ("tls://me:s3cret@a,nats://b", "for all servers"),
        ("nats://me:s3cret@a,nats://me:s3cond@b", "same login"),
    ],
)
def test_invalid_url_is_explained_without_its_secret(url, problem):
    with pytest.raises(UsageError, match=problem) as raised:
        Access(url)

    assert "s3" not in str(raised.value)


@pytest.mark.parametrize(
    ("url", "option", "named"),
    [("nats://a", "cafile", "X_CAFILE.*tls://"), ("tls://a", "keyfile", "X_CERTFILE")],
)
def test_certificate_that_would_go_unused_is_refused(url, option, named):
    with pytest.raises(UsageError, match=named):
        Access(url, prefix="X_", **{option: "file.pem"})
