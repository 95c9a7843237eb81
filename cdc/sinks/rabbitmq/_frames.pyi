# The compiled part of MessageEncoder: encodes the frames of an ordinary event.
#
# It is built together with cdc/outbox/_rows.c. Without it, Python is the fallback;
# tests verify that both produce the same frames.

from cdc.outbox import Event

def encode(
    event: Event,
    method: bytes,  # the frame of basic.publish
    content_type: bytes,  # as a short string; empty for none
    names: dict[str, bytes],  # the encoded prefix of each known header
    most: int,  # the size limit of a frame, and of the value
    /,
) -> bytes | None: ...  # None: it has no value, an unknown header, or is too large
