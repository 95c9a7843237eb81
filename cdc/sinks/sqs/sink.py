"""The SQS sink."""

from __future__ import annotations

from contextlib import closing, suppress
from typing import TYPE_CHECKING, Any, Final

from cdc.check_result import Status
from cdc.errors import SettingsError
from cdc.sinks.aws.address import parse_address
from cdc.sinks.aws.errors import Missing, Unreachable
from cdc.sinks.aws.sender import AwsSender
from cdc.sinks.key_queues import MAX_TOPICS
from cdc.sinks.sqs.task import task_of

if TYPE_CHECKING:
    from collections.abc import Mapping

    from cdc.check_result import CheckResult
    from cdc.outbox import Event
    from cdc.sinks.aws.address import Address
    from cdc.sinks.aws.client import Client
    from cdc.sinks.aws.message import Message
    from cdc.sinks.aws.settings import AwsSettings

_LONGEST_RETENTION: Final = {"MessageRetentionPeriod": str(14 * 24 * 3600)}
_HIGH_THROUGHPUT_FIFO: Final = {
    "FifoQueue": "true",
    "DeduplicationScope": "messageGroup",
    "FifoThroughputLimit": "perMessageGroupId",
}


class SqsSink(AwsSender):
    """Sends an event to its topic's queue, and a Celery task to the queue it names."""

    noun = "queue"
    batch_method = "send_message_batch"
    has_queues = True

    def __init__(self, settings: AwsSettings, relay: str) -> None:
        super().__init__(settings, relay)
        self._urls: dict[Address, str] = {}

    async def make_queue(self, name: str) -> list[str]:
        """Create a queue unless it exists; an existing one is never changed."""
        address = _given(name)
        fifo = _HIGH_THROUGHPUT_FIFO if address.is_fifo else {}
        with closing(self._new_client()) as client:
            with suppress(Missing):
                await self._attributes(client, address)
                return []
            response = await client.call(
                "create_queue",
                address,
                QueueName=address.name,
                Attributes=_LONGEST_RETENTION | fifo,
            )
        return [f"created queue {response['QueueUrl']}"]

    async def check_queue(self, name: str) -> CheckResult:
        """Check that a queue exists, and that it is a FIFO queue, which keeps order."""
        address = _given(name)
        with closing(self._new_client()) as client:
            result = await self._check_address(client, address)
        is_unordered = result.status is Status.OK and not address.is_fifo
        return self._unordered(name) if is_unordered else result

    def ordering_key(self, event: Event) -> tuple[str, bytes] | None:
        """Return the key shared by the events that must stay in order with this one.

        For a Celery task on a FIFO queue, that is its queue and message group. The
        event's own key would not do, because it differs for every task.
        """
        with suppress(ValueError):  # reported by send()
            if (task := task_of(event)) and task.address.is_fifo:
                return task.address.name, task.group_id.encode()
        return super().ordering_key(event)

    def failure_scope(self, event: Event) -> str:
        """Return the name under which send failures of this event are grouped.

        For a Celery task, that is its queue, since all tasks have the same topic.
        """
        with suppress(ValueError):
            if task := task_of(event):
                return task.address.name
        return super().failure_scope(event)

    def _encode(self, event: Event) -> tuple[Address, Message]:
        if task := task_of(event):
            return task.address, task.message(event, self._relay)
        return super()._encode(event)

    async def _batch(self, address: Address, messages: list[Message]) -> dict[str, Any]:
        entries = [
            {"Id": str(at), "MessageBody": message.body, **message.parameters}
            for at, message in enumerate(messages)
        ]
        return {"QueueUrl": await self._url(self._client, address), "Entries": entries}

    async def _attributes(self, client: Client, address: Address) -> Mapping[str, str]:
        url = await self._url(client, address)
        response = await client.call(
            "get_queue_attributes", address, QueueUrl=url, AttributeNames=["All"]
        )
        return dict(response.get("Attributes", {}))

    async def _url(self, client: Client, address: Address) -> str:
        """Return a queue's URL, looking it up if only its name or ARN is known.

        The URL is only passed as ``QueueUrl``; requests go to the client's endpoint.
        """
        if address.origin:
            return address.text
        if address not in self._urls:
            query = {"QueueName": address.name}
            if address.account:
                query["QueueOwnerAWSAccountId"] = address.account
            response = await client.call("get_queue_url", address, **query)
            if "QueueUrl" not in response:
                raise Unreachable(
                    "the endpoint does not respond like SQS",
                    hint="correct CDC_SQS__ENDPOINT_URL",
                )
            if len(self._urls) >= MAX_TOPICS:
                self._urls.clear()
            self._urls[address] = response["QueueUrl"]
        return self._urls[address]

    def _remedy_for_missing(self, address: Address) -> str:
        return (
            "check the name, the region and the IAM policy. A Celery worker creates its"
            f" own queues; to create another: cdc init --queue {address.text}"
        )


def _given(name: str) -> Address:
    try:
        return parse_address("sqs", name.strip())
    except ValueError as exc:
        raise SettingsError(f"--queue: {exc}") from None


from_settings = SqsSink.from_settings
