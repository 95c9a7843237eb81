"""An alias for the SQS sink."""

from cdc.sinks.sender import MAX_TOPICS

__all__ = ["MAX_TOPICS"]
