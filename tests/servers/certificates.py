"""Self-signed certificates for servers on loopback."""

from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from ipaddress import ip_address
lazy from pathlib import Path

from cryptography import x509
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.serialization import (
    BestAvailableEncryption,
    Encoding,
    NoEncryption,
    PrivateFormat,
    load_pem_private_key,
)

_IS_CA = x509.BasicConstraints(ca=True, path_length=None)
_LOOPBACK = x509.SubjectAlternativeName(
    [x509.DNSName("localhost"), x509.IPAddress(ip_address("127.0.0.1"))]
)
_SIGNS = x509.KeyUsage(
    digital_signature=True,
    key_cert_sign=True,
    crl_sign=True,
    key_agreement=True,
    content_commitment=False,
    key_encipherment=False,
    data_encipherment=False,
    encipher_only=False,
    decipher_only=False,
)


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

    def encrypted_key(self, password: str) -> bytes:
        """Return the private key as PEM, protected by a password."""
        key = load_pem_private_key(self.key.encode(), None)
        encryption = BestAvailableEncryption(password.encode())
        return key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, encryption)


def _common_name(name: str) -> x509.Name:
    return x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, name)])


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
    # An EC key is generated instantly; an RSA key takes a second of CPU time.
    own = signer = ec.generate_private_key(ec.SECP256R1())
    if issuer:
        signer = load_pem_private_key((folder / f"{issuer}.key").read_bytes(), None)
    now = datetime.now(UTC)
    draft = x509.CertificateBuilder(
        issuer_name=_common_name(issuer or name),
        subject_name=_common_name(name),
        public_key=own.public_key(),
        serial_number=x509.random_serial_number(),
    )
    draft = draft.not_valid_before(now).not_valid_after(now + timedelta(days=30))
    draft = draft.add_extension(_IS_CA, critical=True)
    for extension in (
        _LOOPBACK,
        # Python's clients require these three.
        _SIGNS,
        x509.SubjectKeyIdentifier.from_public_key(own.public_key()),
        x509.AuthorityKeyIdentifier.from_issuer_public_key(signer.public_key()),
    ):
        draft = draft.add_extension(extension, critical=False)
    chain.write_bytes(draft.sign(signer, SHA256()).public_bytes(Encoding.PEM))
    key.touch(mode=0o600)
    key.write_bytes(
        own.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())
    )
    return Certificate(
        chain=chain.read_text("ascii"), key=key.read_text("ascii"), ca_file=chain
    )
