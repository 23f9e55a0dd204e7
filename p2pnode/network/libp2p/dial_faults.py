"""Classify why the TCP connection or the handshake of a diagnostic dial failed."""

from __future__ import annotations

import errno
import re
import socket
from contextlib import suppress
from dataclasses import dataclass

import trio

from p2pnode.network.dial_trace import (
    DialFault,
    DialTarget,
)
from p2pnode.network.libp2p.host.host import (
    root_cause,
    root_cause_text,
)
from p2pnode.network.libp2p.host.tunnel import ProxyFailure

IDENTIFY_S_MAX = 2.0  # For the server's first bytes.
IDENTIFY_BYTES = 64  # Enough to tell HTTP from SSH.

_MULTISTREAM_HEADER = b"\x13/multistream/1.0.0\n"

_FAULTS_BY_ERRNO: dict[int | None, DialFault] = {
    errno.ECONNREFUSED: DialFault.REFUSED,
    errno.ETIMEDOUT: DialFault.SILENT,
    errno.ENETUNREACH: DialFault.NO_ROUTE,
    errno.EHOSTUNREACH: DialFault.NO_ROUTE,
    errno.ENETDOWN: DialFault.NO_ROUTE,
    errno.EHOSTDOWN: DialFault.NO_ROUTE,
    errno.EADDRNOTAVAIL: DialFault.NO_ROUTE,
    errno.EAFNOSUPPORT: DialFault.NO_ROUTE,
    errno.EACCES: DialFault.FORBIDDEN,
    errno.EPERM: DialFault.FORBIDDEN,
}

# Patterns for the start of a lowercased response.
_SERVER_KINDS = {
    rb"http/|<html|<!doctype": "a web server (HTTP)",
    rb"ssh-": "an SSH server",
    rb"[\x15\x16]\x03": "a TLS server",
    rb"220[ -]": "a mail or FTP server",
}


@dataclass(eq=False)
class DialStepFailed(Exception):
    """Ends a diagnostic dial with this fault."""

    fault: DialFault
    detail: str = ""


def socket_fault(error: BaseException) -> DialStepFailed:
    """Classify the error of a failed TCP connection."""
    reason = root_cause(error)
    if isinstance(reason, ProxyFailure):
        return DialStepFailed(reason.fault, reason.detail)
    if isinstance(reason, socket.gaierror):
        return DialStepFailed(DialFault.NO_NAME, reason.strerror or "")
    return DialStepFailed(
        _FAULTS_BY_ERRNO.get(getattr(reason, "errno", None), DialFault.NO_SOCKET),
        getattr(reason, "strerror", "") or str(reason),
    )


async def identify_server(target: DialTarget, error: BaseException) -> DialStepFailed:
    """Classify a failed handshake by connecting again and reading the server's response."""
    response = b""
    with trio.move_on_after(IDENTIFY_S_MAX) as timeout, suppress(OSError, trio.BrokenResourceError):
        async with await trio.open_tcp_stream(target.host, target.port) as stream:
            await stream.send_all(_MULTISTREAM_HEADER)
            response = bytes(await stream.receive_some(IDENTIFY_BYTES))
            if response == _MULTISTREAM_HEADER:
                await stream.send_all(b"\x07/noise\n")
                response += await stream.receive_some(IDENTIFY_BYTES)
    if response.startswith(_MULTISTREAM_HEADER):
        if b"/noise" in response:
            return DialStepFailed(DialFault.BROKEN, root_cause_text(error))
        return DialStepFailed(DialFault.NO_NOISE)
    if not response:
        return DialStepFailed(DialFault.NO_REPLY if timeout.cancelled_caught else DialFault.CLOSED)
    for pattern, kind in _SERVER_KINDS.items():
        if re.match(pattern, response.lstrip().lower()):
            return DialStepFailed(DialFault.NO_LIBP2P, kind)
    return DialStepFailed(DialFault.NO_LIBP2P, "another kind of server")
