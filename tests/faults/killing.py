"""Kills a succession of relays at random moments, while a load is running."""

import random
lazy from collections.abc import Awaitable, Callable, Sequence

lazy from tests.faults.load import Load
lazy from tests.relays.process import RelayProcess

STREAMING_S = 120.0


def chances(seed: int) -> random.Random:
    return random.Random(seed)  # noqa: S311 - faults, not secrets


async def kill_relays(
    starts: Sequence[Callable[[], Awaitable[RelayProcess]]],
    load: Load,
    chance: random.Random,
    *,
    events: range,
    rounds: int = 1,
    after_each: Callable[[], object] = lambda: None,
) -> None:
    """In each round, start the relays, and kill them after a number of ``events``.

    The first of every three rounds does not wait for them to stream, so they also die
    while they start or catch up.
    """
    for number in range(rounds):
        relays = [await start() for start in starts]
        for relay in relays if number % 3 else ():
            await relay.streaming(STREAMING_S)
        await load.grown_by(chance.choice(events))
        for relay in relays:
            await relay.kill()
        after_each()
