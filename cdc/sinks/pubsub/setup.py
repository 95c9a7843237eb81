"""Creates and judges topics and subscriptions, for ``cdc init`` and ``cdc check``.

A subscription's faults are only warnings, because it may have another reader than the
inbox. Dataflow, for example, wants no ordering.
"""

from collections.abc import Callable, Iterator
from contextlib import suppress
from typing import Any, Final

from cdc.check_result import CheckResult, failure, ok, warning
from cdc.errors import CdcError, SettingsError
from cdc.sinks.pubsub.errors import ROLES, VIEWER, Denied, Exists, Missing, Unsupported
from cdc.sinks.pubsub.subscriptions import (
    is_attached,
    require_subscription,
    subscriptions_of,
)
from walferry_base.text import shell_command
lazy from cdc.sinks.pubsub.client import Client

_TOPIC: Final = "pubsub.topic"
_SUBSCRIPTION: Final = "pubsub.subscription"
_PERMISSIONS: Final = {
    "pubsub.topics.publish": ROLES["Publish"],
    "pubsub.topics.get": VIEWER,
}
_ACK_DEADLINE_S: Final = 30
"""How long a killed consumer's keys wait, and how long a push request may take."""
_REPLACE: Final = (
    "create another subscription with cdc init --queue NAME, and delete this one once"
    " it is empty"
)


async def create(client: Client, topic: str, path: str) -> list[str]:
    """Create a topic and its subscription, unless they exist; say what was created."""
    created = []
    if await _create(client, "Topic", topic):
        created.append(f"created topic {topic}")
    if await _create(
        client,
        "Subscription",
        path,
        topic=topic,
        enable_message_ordering=True,
        ack_deadline_seconds=_ACK_DEADLINE_S,
        expiration_policy={},  # without one, it is deleted after 31 idle days
    ):
        return [*created, f"created subscription {path}, ordered and never expiring"]
    found = await client.call("GetSubscription", subscription=path)
    if not is_attached(found, topic):
        raise SettingsError(
            f"--queue: {_describe_unattached(found, topic)}",
            hint="choose another name, or delete that subscription once it is empty",
        )
    return created


async def _create(client: Client, kind: str, path: str, **fields: Any) -> bool:
    """Return whether it had to be created. Finding it needs no editor's role."""
    with suppress(Missing):
        await client.call(f"Get{kind}", **{kind.lower(): path})
        return False
    with suppress(Exists):
        await client.call(f"Create{kind}", name=path, **fields)
        return True
    return False


async def check_topic(client: Client, topic: str, region: str) -> list[CheckResult]:
    """Check a topic, the relay's roles for it, and each of its subscriptions."""
    results: list[CheckResult] = []
    try:
        with suppress(Denied):  # the next check names all missing roles
            found = await client.call("GetTopic", topic=topic)
            results += _judge_storage(found, region)
        if missing := await _missing_roles(client, topic):
            return results + missing
        await require_subscription(client, topic)
        results.append(ok(_TOPIC, f"{topic} has a subscription"))
        for path in await subscriptions_of(client, topic):
            with suppress(Missing):  # just deleted
                results.append(await _check_subscription(client, path, topic, warning))
    except CdcError as exc:
        results.append(failure(_TOPIC, str(exc), exc.hint))
    return results


def _judge_storage(topic: Any, region: str) -> Iterator[CheckResult]:
    policy = topic.message_storage_policy
    if (allowed := policy.allowed_persistence_regions) and region not in allowed:
        yield (failure if policy.enforce_in_transit else warning)(
            "pubsub.region",
            f"{topic.name} may not store messages in {region}",
            f"set CDC_PUBSUB__REGION to one of {', '.join(allowed)}",
        )


async def _missing_roles(client: Client, topic: str) -> list[CheckResult]:
    try:
        granted = await client.call(
            "TestIamPermissions", resource=topic, permissions=[*_PERMISSIONS]
        )
    except Unsupported:
        return []
    command = "gcloud", "pubsub", "topics", "add-iam-policy-binding", topic
    return [
        failure(
            "pubsub.role",
            f"the relay lacks {role} for {topic}",
            shell_command(*command, f"--role={role}", "--member=serviceAccount:EMAIL"),
        )
        for permission, role in _PERMISSIONS.items()
        if permission not in granted.permissions
    ]


async def check_queue(client: Client, path: str, topic: str) -> CheckResult:
    """Check the subscription that ``--queue`` names, which must receive the events."""
    try:
        return await _check_subscription(client, path, topic, failure)
    except Missing as exc:
        remedy = shell_command("cdc", "init", "--queue", path)
        return failure(_SUBSCRIPTION, str(exc), remedy)
    except CdcError as exc:
        return failure(_SUBSCRIPTION, str(exc), exc.hint)


async def _check_subscription(
    client: Client,
    path: str,
    topic: str,
    unattached: Callable[[str, str, str], CheckResult],
) -> CheckResult:
    try:
        found = await client.call("GetSubscription", subscription=path)
    except Denied as exc:
        return warning(_SUBSCRIPTION, f"not checked: {exc}", exc.hint)
    if not is_attached(found, topic):
        return unattached(_SUBSCRIPTION, _describe_unattached(found, topic), _REPLACE)
    if faults := dict(_faults(found)):
        detail = f"{path} {', and '.join(faults)}"
        return warning(_SUBSCRIPTION, detail, "; ".join(faults.values()))
    return ok(_SUBSCRIPTION, f"{path} is ordered, and never expires")


def _describe_unattached(subscription: Any, topic: str) -> str:
    cause = (
        "it is detached"
        if subscription.detached
        else f"its topic is {subscription.topic}"
    )
    return f"{subscription.name} does not receive the events of {topic}: {cause}"


def _faults(subscription: Any) -> Iterator[tuple[str, str]]:
    """Yield what is wrong with a subscription, and the remedy."""
    update = shell_command(
        "gcloud", "pubsub", "subscriptions", "update", subscription.name
    )
    if not subscription.enable_message_ordering:
        yield "has no message ordering, which cannot be added", _REPLACE
    if subscription.dead_letter_policy.dead_letter_topic:
        yield (
            "has a dead-letter topic, which also takes events that only waited",
            f"{update} --clear-dead-letter-policy",
        )
    policy = subscription.expiration_policy
    if policy.ttl.seconds or not subscription.HasField("expiration_policy"):
        yield (
            "expires while it is not read, with its events",
            f"{update} --expiration-period=never",
        )
