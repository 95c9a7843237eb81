"""A sink's TLS context gives each new connection the files that are on disk."""

import asyncio
import shutil
import ssl
from types import SimpleNamespace

import pytest

from cdc.sinks.tls import tls_context
from tests.servers.certificates import make_certificate


async def tell_name(_reader, writer):
    (((_, name),),) = writer.get_extra_info("peercert")["subject"]
    writer.write(name.encode())
    writer.close()


async def test_new_connection_uses_the_renewed_files(tmp_path):
    authority = make_certificate(tmp_path).ca_file
    for name in ("old", "new"):
        make_certificate(tmp_path, name, issuer="server")
    files = SimpleNamespace(
        cafile=make_certificate(tmp_path, "other").ca_file,
        certfile=tmp_path / "old.crt",
        keyfile=tmp_path / "old.key",
        key_password=None,
    )
    context = tls_context(files, "")
    serving = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    serving.load_cert_chain(authority, tmp_path / "server.key")
    serving.load_verify_locations(authority)
    serving.verify_mode = ssl.CERT_REQUIRED

    async def name_seen(**options):
        address = server.sockets[0].getsockname()
        reader, writer = await asyncio.open_connection(*address, ssl=context, **options)
        name = await reader.read()
        writer.close()
        await writer.wait_closed()
        return name

    server = await asyncio.start_server(tell_name, "127.0.0.1", 0, ssl=serving)
    async with server:
        with pytest.raises(ssl.SSLCertVerificationError):
            await name_seen()
        shutil.copy(authority, files.cafile)
        assert await name_seen() == b"old"

        shutil.copy(tmp_path / "new.crt", files.certfile)
        assert await name_seen() == b"old"  # the key does not match yet
        shutil.copy(tmp_path / "new.key", files.keyfile)
        assert await name_seen() == b"new"
        with pytest.raises(ssl.SSLCertVerificationError):
            await name_seen(server_hostname="wrong.invalid")
