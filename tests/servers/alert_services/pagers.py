"""The pagers other than PagerDuty, modelled on the requests that Apprise makes."""

from typing import NamedTuple

KEY = "a" * 32
UUID = "00000000-0000-4000-8000-000000000001"


class Pager(NamedTuple):
    """A URL, its host, and the fields that name and resolve an incident, if any."""

    url: str
    host: str
    identity: str = ""
    resolution: tuple[str, str] = ("", "")


SHARED = [
    Pager(
        f"splunk://database@{KEY}/fixed?action=critical",
        "alert.victorops.com",
        "entity_id",
        ("message_type", "RECOVERY"),
    ),
    Pager(
        f"incidentio://{'A' * 26}/{KEY}?action=trigger",
        "api.incident.io",
        "deduplication_key",
        ("status", "resolved"),
    ),
    Pager(
        f"firehydrant://{KEY}",
        "signals.firehydrant.com",
        "idempotency_key",
        ("status", "CLOSED"),
    ),
    Pager(f"ilert://{KEY}", "api.ilert.com", "alertKey", ("eventType", "RESOLVE")),
    Pager(f"squadcast://{KEY}", "api.squadcast.com", "event_id", ("status", "resolve")),
    Pager(
        f"goalerts://goalert.test/{UUID}", "goalert.test", "dedup", ("action", "close")
    ),
    Pager(
        f"opsimates://{KEY}@opsimate.test",
        "opsimate.test",
        "id",
        ("status", "resolved"),
    ),
    Pager(
        f"pagertree://int_{KEY[:10]}",
        "api.pagertree.com",
        "id",
        ("event_type", "resolve"),
    ),
    Pager(
        f"signl4://{KEY}?status=new",
        "connect.signl4.com",
        "X-S4-ExternalID",
        ("X-S4-Status", "resolved"),
    ),
]
BY_ALIAS = [
    Pager(f"opsgenie://{KEY}?entity=shop", "api.opsgenie.com", "alias"),
    Pager(f"jira://{KEY}", "api.atlassian.com", "alias"),
]
MANUAL = [
    *BY_ALIAS,
    Pager(f"betterstack://{KEY}", "incidents.betterstack.com"),
    Pager(f"spike://{KEY}", "api.spike.sh"),
    Pager(f"xmatters://{KEY}@xmatters.test/abc", "xmatters.test"),
]
PAGERS = {pager.host: pager for pager in (*SHARED, *MANUAL)}
