"""Tells a quiet Kafka from a dead one, whose polls also return nothing and no error.

A busy consumer has the answers to its commits. Only after a long silence does it ask.
"""

from typing import Final

_FIRST_S: Final = 3.0
_SILENCE_S: Final = 30.0
_AGAIN_S: Final = 10.0


class Contact:
    """What a consumer knows about its connection to the cluster.

    Attributes:
        ask_at: when to make a request, unless an answer comes before.
        has_answered: whether Kafka has ever answered.
        is_lost: whether it has stopped answering.

    """

    def __init__(self, now: float) -> None:
        self.ask_at = now + _FIRST_S
        self.has_answered = self.is_lost = self._is_in_doubt = False

    def note_answer(self, now: float) -> None:
        self.ask_at = now + _SILENCE_S
        self.has_answered = True
        self.is_lost = self._is_in_doubt = False

    def note_silence(self, now: float, *, has_partitions: bool) -> None:
        """Count a request without an answer, which may have met one bad broker."""
        self.ask_at = now + _AGAIN_S
        self.is_lost = self._is_in_doubt or not has_partitions
        self._is_in_doubt = True
