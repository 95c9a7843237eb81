"""Self-signed certificates for servers on loopback."""

from __future__ import annotations

import subprocess
from dataclasses import dataclass
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from pathlib import Path


@dataclass(frozen=True, slots=True, kw_only=True)
class Certificate:
    """A certificate that is its own CA.

    Attributes:
        chain: the certificate as PEM text.
        key: its private key as PEM text (PKCS 8).
        ca_file: the CA file for clients, which is the certificate itself.

    """

    chain: str
    key: str
    ca_file: Path


def make_certificate(
    folder: Path, name: str = "server", *, issuer: str = ""
) -> Certificate:
    """Create a certificate for 127.0.0.1 and localhost.

    Args:
        folder: where to write its files.
        name: the base name of these files.
        issuer: the name of the signing certificate in the same folder; empty for a
            self-signed one.

    """
    chain, key = folder / f"{name}.crt", folder / f"{name}.key"
    names = "subjectAltName=DNS:localhost,IP:127.0.0.1"
    # An EC key is generated instantly; an RSA key takes a second of CPU time.
    form = ["-x509", "-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:prime256v1"]
    form += ["-nodes", "-days", "30"]
    subject = ["-subj", f"/CN={name}", "-addext", names]
    if issuer:
        signer = str(folder / issuer)
        form += ["-CA", f"{signer}.crt", "-CAkey", f"{signer}.key"]
    output = ["-out", str(chain), "-keyout", str(key)]
    subprocess.run(
        ["openssl", "req", *form, *subject, *output], check=True, capture_output=True
    )
    return Certificate(
        chain=chain.read_text("ascii"), key=key.read_text("ascii"), ca_file=chain
    )
