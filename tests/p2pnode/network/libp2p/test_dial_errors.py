"""The reason that users see for a failed dial."""

import errno
import os
import socket

import pytest
import trio

from p2pnode.network.libp2p.links.dial_errors import ADDRESSES_MAX, DialErrors, describe_dial_error


@pytest.mark.realtime
def test_refused_connection_is_named_instead_of_trios_exception_group() -> None:
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        with pytest.raises(OSError, match="all attempts") as failure:
            trio.run(trio.open_tcp_stream, *closed.getsockname())
    assert describe_dial_error(failure.value) == os.strerror(errno.ECONNREFUSED)


def test_keeps_the_last_error_of_each_address_until_its_peer_is_linked() -> None:
    errors = DialErrors()
    errors.record("/ip4/10.0.0.1/tcp/1/p2p/ann", "first")
    errors.record("/ip4/10.0.0.2/tcp/1/p2p/ann", "second")
    errors.record("/ip4/10.0.0.3/tcp/1/p2p/ann/p2p-circuit/p2p/bob", "third")
    errors.record("/ip4/10.0.0.1/tcp/1/p2p/ann", "fourth")
    assert [dial.reason for dial in errors.status()] == ["fourth", "third", "second"]
    errors.clear("ann")
    assert [dial.reason for dial in errors.status()] == ["third"]


def test_keeps_only_the_newest_addresses() -> None:
    errors = DialErrors()
    for port in range(2 * ADDRESSES_MAX):
        errors.record(f"/ip4/10.0.0.1/tcp/{port}/p2p/ann", str(port))
    kept = sorted(int(dial.reason) for dial in errors.status())
    assert kept == list(range(ADDRESSES_MAX, 2 * ADDRESSES_MAX))
