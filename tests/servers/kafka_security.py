"""The shared Kafka broker, with its proxy, SASL and TLS listeners and their users."""

from dataclasses import dataclass
lazy from pathlib import Path

from cdc.local import LocalKafka, PortLease
from cdc.local.kafka import CONTROLLER, PLAIN
from cdc.local.ports import LOOPBACK, is_listening
lazy from tests.servers.certificates import Certificate

USER = "relay"
PASSWORD = "correct horse"  # noqa: S105 - of a broker that lives for one test run

PROXIED = "PROXIED"
PROTOCOLS = {
    PLAIN: "PLAINTEXT",
    PROXIED: "PLAINTEXT",
    "SASL": "SASL_PLAINTEXT",
    "TLS": "SSL",
    "SASLTLS": "SASL_SSL",
}
_MODULES = "org.apache.kafka.common.security"


@dataclass(frozen=True, slots=True, kw_only=True)
class KafkaSecurity:
    """The addresses of the secured listeners.

    Attributes:
        sasl: SASL_PLAINTEXT with PLAIN, SCRAM-SHA-256, SCRAM-SHA-512 and OAUTHBEARER
            (unsigned tokens).
        tls: SSL without client certificates.
        sasl_tls: SASL_SSL with the same mechanisms.
        ca_file: the CA of the broker's certificate.

    """

    sasl: str
    tls: str
    sasl_tls: str
    ca_file: Path
    user: str = USER
    password: str = PASSWORD


class SharedKafka(LocalKafka):
    """A broker that many tests share, with a listener for each protocol.

    Args:
        version: the Apache Kafka version.
        proxy_port: the port that the ``PROXIED`` listener advertises. Clients connect
            to the advertised address, and would otherwise bypass the proxy.
        certificate: the broker's certificate.
        properties: additions to server.properties.

    """

    def __init__(
        self,
        version: str,
        *,
        proxy_port: int,
        certificate: Certificate,
        properties: dict[str, str],
    ) -> None:
        super().__init__(version)
        self._leases |= {name: PortLease() for name in PROTOCOLS if name != PLAIN}
        advertised = {name: self.port(name) for name in PROTOCOLS}
        self._properties |= {
            "listeners": addresses({name: self.port(name) for name in self._leases}),
            "advertised.listeners": addresses(advertised | {PROXIED: proxy_port}),
            "listener.security.protocol.map": ",".join(
                f"{name}:{protocol}"
                for name, protocol in {**PROTOCOLS, CONTROLLER: "PLAINTEXT"}.items()
            ),
            **_security_properties(certificate),
            **properties,
        }
        self._format_options = [
            option
            for bits in (256, 512)
            for option in (
                "--add-scram",
                f"SCRAM-SHA-{bits}=[name={USER},password={PASSWORD}]",
            )
        ]

    def address(self, listener: str) -> str:
        """Return a listener's bootstrap address."""
        return f"{LOOPBACK}:{self.port(listener)}"

    def _is_ready(self) -> bool:
        return all(is_listening(lease.port) for lease in self._leases.values())


def addresses(ports: dict[str, int]) -> str:
    """Format listeners and their ports for server.properties."""
    return ",".join(f"{name}://{LOOPBACK}:{port}" for name, port in ports.items())


def _security_properties(certificate: Certificate) -> dict[str, str]:
    properties = {
        # Anonymous clients are superusers; other users may do what no ACL restricts.
        "authorizer.class.name": (
            "org.apache.kafka.metadata.authorizer.StandardAuthorizer"
        ),
        "allow.everyone.if.no.acl.found": "true",
        "super.users": "User:ANONYMOUS",
        "ssl.keystore.type": "PEM",
        "ssl.keystore.certificate.chain": certificate.chain,
        "ssl.keystore.key": certificate.key,
    }
    for listener in ("sasl", "sasltls"):
        prefix = f"listener.name.{listener}"
        properties |= {
            f"{prefix}.sasl.enabled.mechanisms": (
                "PLAIN,SCRAM-SHA-256,SCRAM-SHA-512,OAUTHBEARER"
            ),
            f"{prefix}.plain.sasl.jaas.config": (
                f'{_MODULES}.plain.PlainLoginModule required user_{USER}="{PASSWORD}";'
            ),
            f"{prefix}.oauthbearer.sasl.jaas.config": (
                f"{_MODULES}.oauthbearer.OAuthBearerLoginModule required "
                'unsecuredLoginStringClaim_sub="broker";'
            ),
        }
        for bits in (256, 512):
            properties[f"{prefix}.scram-sha-{bits}.sasl.jaas.config"] = (
                f"{_MODULES}.scram.ScramLoginModule required;"
            )
    return properties
