"""A remedy offers only the ways to set a parameter that the server may allow."""

import pytest

from slots.state.parameters import set_parameter, set_wal_limit


@pytest.mark.parametrize("needs_restart", [False, True])
@pytest.mark.parametrize("allowed", [True, False, None])
def test_remedy_fits_the_server(allowed, needs_restart):
    remedy = set_parameter(
        "a", "'on'", can_alter_system=allowed, needs_restart=needs_restart
    )

    assert ("ALTER SYSTEM SET a = 'on';" in remedy) is (allowed is not False)
    assert ("set a to on " in remedy) is (allowed is not True)
    assert ("restart" in remedy) is needs_restart


def test_provider_gets_the_wal_limit_in_megabytes():
    assert " 51200 " in set_wal_limit(50 << 30, can_alter_system=False)
