"""Parses the reply subject of a message that a consumer delivers. Does no I/O."""

from typing import Final, NamedTuple, Self

_SHORT_REPLY_TOKENS: Final = 9


class Delivery(NamedTuple):
    """What the subject for a message's acknowledgement tells about the message.

    Attributes:
        sequence: its place in the stream.
        number: its place among the consumer's deliveries.
        time_ns: when the stream stored it.
        backlog: how many more the consumer had to deliver.

    """

    sequence: int
    number: int
    time_ns: int
    backlog: int

    @classmethod
    def of(cls, reply: str) -> Self:
        tokens = reply.split(".")
        # The long form also has a domain and an account.
        fields = tokens[5:] if len(tokens) == _SHORT_REPLY_TOKENS else tokens[7:11]
        return cls(*map(int, fields))
