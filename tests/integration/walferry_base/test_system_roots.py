"""``sslrootcert=system`` trusts the host's authorities, and verifies as libpq does."""

import ssl

import pytest
from psycopg import pq
from pydantic import SecretStr

from tests.servers.certificates import make_certificate
from walferry_base.errors import PostgresError
from walferry_base.postgres import Target, connect

pytestmark = [
    pytest.mark.postgres,
    pytest.mark.skipif(pq.__impl__ != "binary", reason="concerns psycopg's wheel"),
]


async def test_system_bundle_is_used(private_postgres, tmp_path, monkeypatch):
    server = private_postgres("15")  # our build of 18 has no TLS
    ours, other = make_certificate(tmp_path), make_certificate(tmp_path, "other")
    server.set(
        ssl="on",
        ssl_cert_file=str(server.put("server.crt", ours.chain)),
        ssl_key_file=str(server.put("server.key", ours.key)),
    )
    server.restart()
    for name in "SSL_CERT_FILE", "SSL_CERT_DIR":
        monkeypatch.delenv(name, raising=False)

    def install(certificate):
        paths = ssl.get_default_verify_paths()._replace(cafile=str(certificate.ca_file))
        monkeypatch.setattr(ssl, "get_default_verify_paths", lambda: paths)

    async def uses_tls(options):
        target = Target(dsn=SecretStr(f"{server.dsn()}?{options}"))
        async with await connect(target) as connection:
            return connection.pgconn.ssl_in_use

    install(ours)
    assert await uses_tls("sslrootcert=system")
    assert await uses_tls("sslrootcert=system&sslmode=verify-full")
    with pytest.raises(PostgresError, match="does not match host name"):
        await uses_tls("sslrootcert=system&host=db.example&hostaddr=127.0.0.1")
    with pytest.raises(PostgresError, match="weak sslmode"):
        await uses_tls("sslrootcert=system&sslmode=require")
    monkeypatch.setenv("PGSSLROOTCERT", "system")
    assert await uses_tls("sslmode=verify-full")

    install(other)
    with pytest.raises(PostgresError, match="certificate verify failed"):
        await uses_tls("sslrootcert=system")
    monkeypatch.setenv("SSL_CERT_FILE", str(ours.ca_file))
    assert await uses_tls("sslrootcert=system")
