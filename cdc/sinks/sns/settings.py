"""The settings of the SNS sink."""

from __future__ import annotations

from typing import Annotated

from pydantic import Field

from cdc.setting_types import checked
from cdc.sinks.aws.address import Route
from cdc.sinks.aws.settings import AwsSettings, Trimmed


def _check_topic(template: str) -> None:
    if template:
        Route("sns", template).example()


class SnsSettings(AwsSettings):
    """The SNS sink."""

    topic: Annotated[Trimmed, checked(_check_topic)] = Field(
        "",
        description="the SNS topic's ARN. In the name, `{topic}` stands for the event's"
        " topic, with `-` for each character that SNS does not allow",
    )

    @property
    def route(self) -> Route:
        return Route("sns", self.topic)
