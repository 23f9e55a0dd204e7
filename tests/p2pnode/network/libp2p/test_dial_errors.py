"""The reason that users see for a failed dial."""

from __future__ import annotations

import errno
import os
import socket

import pytest
import trio

from p2pnode.network.libp2p.links.dial_errors import describe_dial_error


@pytest.mark.realtime
def test_refused_connection_is_named_instead_of_trios_exception_group() -> None:
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        with pytest.raises(OSError, match="all attempts") as failure:
            trio.run(trio.open_tcp_stream, *closed.getsockname())
    assert describe_dial_error(failure.value) == os.strerror(errno.ECONNREFUSED)
