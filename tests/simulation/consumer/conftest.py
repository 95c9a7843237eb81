import pytest

from tests.simulation.consumer.player import player


@pytest.fixture(scope="module")
def play(postgres_servers):
    with player(postgres_servers["18"].dsn()) as play:
        yield play
