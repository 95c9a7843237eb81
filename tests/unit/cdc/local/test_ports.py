import socket

from cdc.local.ports import PortLease, is_listening


def test_leases_never_share_a_port() -> None:
    leases = [PortLease() for _ in range(100)]
    try:
        assert len({lease.port for lease in leases}) == 100
    finally:
        for lease in leases:
            lease.release()


def test_leased_port_can_be_bound() -> None:
    with PortLease() as lease, socket.create_server(("127.0.0.1", lease.port)):
        assert is_listening(lease.port)
    assert not is_listening(lease.port)


def test_ports_are_below_the_ephemeral_range() -> None:
    with PortLease() as lease:
        assert 1024 < lease.port < 32768


def test_lease_can_be_released_twice() -> None:
    lease = PortLease()
    lease.release()
    lease.release()
