"""The redirection lets no request pass, in this process or in a subprocess."""

import pytest
import requests

from tests.relays.process import program


async def test_address_without_a_stand_in_is_refused(services, chat):
    with pytest.raises(AssertionError):
        requests.post(chat.url, json={}, timeout=5)  # noqa: ASYNC210
    arguments = ["test-alarm", "--notify", chat.url.replace("http:", "json:")]

    code, _, _ = await program("slots.cli", arguments, services.environment, 90)

    assert (code, chat.bodies) == (1, [])
    assert services.refused.read_text().split() == ["127.0.0.1"] * 2
    services.refused.write_text("")
