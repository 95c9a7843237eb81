"""The SNS sink."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from cdc.errors import SettingsError
from cdc.sinks.aws.sender import AwsSender

if TYPE_CHECKING:
    from collections.abc import Mapping

    from cdc.sinks.aws.address import Address
    from cdc.sinks.aws.client import Client
    from cdc.sinks.aws.message import Message
    from cdc.sinks.aws.settings import AwsSettings


class SnsSink(AwsSender):
    """Publishes events to existing SNS topics.

    It never creates a topic, because SNS discards events until a topic has subscribers.
    """

    noun = "topic"
    batch_method = "publish_batch"

    def __init__(self, settings: AwsSettings, relay: str) -> None:
        if not settings.route.template:
            raise SettingsError(
                "CDC_SNS__TOPIC: not set",
                hint="set it to the topic's ARN: arn:aws:sns:REGION:ACCOUNT:NAME",
            )
        super().__init__(settings, relay)

    async def _batch(self, address: Address, messages: list[Message]) -> dict[str, Any]:
        entries = [
            {"Id": str(at), "Message": message.body, **message.parameters}
            for at, message in enumerate(messages)
        ]
        return {"TopicArn": address.text, "PublishBatchRequestEntries": entries}

    async def _attributes(self, client: Client, address: Address) -> Mapping[str, str]:
        arn = address.text
        response = await client.call("get_topic_attributes", address, TopicArn=arn)
        return dict(response.get("Attributes", {}))

    def _remedy_for_missing(self, address: Address) -> str:
        return (
            f"correct CDC_SNS__TOPIC, or create {address.name}. Stop the relay until"
            " the new topic has its subscriptions, because SNS keeps no events for them"
        )


from_settings = SnsSink.from_settings
