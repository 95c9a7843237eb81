"""The relay's settings for logins and TLS, and what its commands say about them."""

from urllib.parse import quote

import pytest

from cdc.local import PortLease
from tests.relays.nats import NatsRelay
from tests.servers.certificates import make_certificate
from tests.servers.nats import tls_config
from tests.servers.nats_accounts import Operator

pytestmark = [pytest.mark.postgres, pytest.mark.nats]

SECRET = 's3cr3t/@, "%'  # noqa: S105


@pytest.fixture
async def relay(source_of):
    source = await source_of()
    await source.create_outbox()
    return NatsRelay(source=source, url="", overrides={"CDC_LOG__LEVEL": "debug"})


async def test_relay_logs_in_with_creds_over_mutual_tls(relay, private_nats, tmp_path):
    operator = Operator()
    server = private_nats(operator.config + tls_config(tmp_path, "verify: true"))
    client = make_certificate(tmp_path, "client", issuer="ca")
    (tmp_path / "client.key").write_bytes(client.encrypted_key(SECRET))
    (tmp_path / "relay.creds").write_text(operator.creds())
    relay.url = server.url.replace("nats:", "tls:")
    relay.overrides |= {
        "CDC_NATS__CREDS_FILE": f"{tmp_path}/relay.creds",
        "CDC_NATS__CAFILE": f"{tmp_path}/ca.crt",
        "CDC_NATS__CERTFILE": f"{tmp_path}/client.crt",
        "CDC_NATS__KEYFILE": f"{tmp_path}/client.key",
        "CDC_NATS__KEY_PASSWORD": SECRET,
    }

    assert "stream outbox created" in await relay.output("init")
    said = await relay.output("run", code=3, CDC_NATS__CREDS_FILE="")
    assert "CDC_NATS__CREDS_FILE" in said
    assert "tls://" in await relay.output("run", code=2, CDC_NATS__URL=server.url)


@pytest.mark.slow
@pytest.mark.parametrize("user", ["", "relay:"])
@pytest.mark.parametrize("secret", [quote(SECRET, ""), SECRET])
async def test_no_command_shows_a_wrong_secret(relay, private_nats, user, secret):
    server = private_nats("authorization { user: relay, password: right }")
    with PortLease() as down:
        relay.url = ",".join(
            f"nats://{user}{secret}@127.0.0.1:{one.port}" for one in (down, server)
        )
        said = {
            command: "".join((await relay.cdc(command))[1:])
            for command in ("config", "init", "check", "run", "status", "consumers")
        }
        said["invalid"] = await relay.output(
            "run", code=2, CDC_NATS__URL=f"{relay.url}x"
        )

    assert [command for command, text in said.items() if "s3cr3t" in text] == []
    assert f"{user}***@127.0.0.1:{server.port}" in said["config"]
    assert "rejected the login" in said["check"]


@pytest.mark.slow
async def test_tls_url_is_refused_by_a_server_without_tls(relay, private_nats):
    relay.url = private_nats().url.replace("nats:", "tls:")

    assert "offers no TLS" in await relay.output("init", code=3)
