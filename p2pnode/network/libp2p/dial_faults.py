"""TODO."""

from __future__ import annotations

import errno
import re
from contextlib import suppress
from dataclasses import dataclass

import trio

from p2pnode.network.dial_trace import (
    DialFault,
    DialTarget,
)
from p2pnode.network.libp2p.host.host import (
    causes,
    root_cause_text,
)

IDENTIFY_S_MAX = 2.0  # for the server's first bytes: servers that speak first do so at once
IDENTIFY_BYTES = 64  # of them: enough to tell HTTP from SSH

_HEADER = b"\x13/multistream/1.0.0\n"

SOCKET_FAULTS: dict[int | None, DialFault] = {  # by errno
    errno.ECONNREFUSED: DialFault.REFUSED,
    errno.ETIMEDOUT: DialFault.SILENT,
    **dict.fromkeys(
        (errno.ENETUNREACH, errno.EHOSTUNREACH, errno.ENETDOWN, errno.EHOSTDOWN), DialFault.NO_ROUTE
    ),
    **dict.fromkeys((errno.EADDRNOTAVAIL, errno.EAFNOSUPPORT), DialFault.NO_ROUTE),
    **dict.fromkeys((errno.EACCES, errno.EPERM), DialFault.FORBIDDEN),
}


@dataclass(eq=False)
class DialStepFailed(Exception):
    """Ends a probe with this fault."""

    fault: DialFault
    detail: str = ""


def socket_fault(error: BaseException) -> DialStepFailed:
    """Return why a TCP connection failed."""
    reason = causes(error)[-1]
    while isinstance(reason, BaseExceptionGroup):  # of all addresses of a name
        reason = reason.exceptions[0]
    return DialStepFailed(
        SOCKET_FAULTS.get(getattr(reason, "errno", None), DialFault.NO_SOCKET),
        getattr(reason, "strerror", "") or str(reason),
    )


async def identify_server(target: DialTarget, error: BaseException) -> DialStepFailed:
    """Find out why a handshake failed with `error`: connect again, and read what the server
    answers.
    """
    answer = b""
    with trio.move_on_after(IDENTIFY_S_MAX) as timeout, suppress(OSError, trio.BrokenResourceError):
        async with await trio.open_tcp_stream(target.host, target.port) as stream:
            await stream.send_all(_HEADER)
            answer = bytes(await stream.receive_some(IDENTIFY_BYTES))
            if answer == _HEADER:
                await stream.send_all(b"\x07/noise\n")
                answer += await stream.receive_some(IDENTIFY_BYTES)
    if answer.startswith(_HEADER):
        return (
            DialStepFailed(DialFault.BROKEN, root_cause_text(error))
            if b"/noise" in answer
            else DialStepFailed(DialFault.NO_NOISE)
        )
    if not answer:
        return DialStepFailed(DialFault.NO_REPLY if timeout.cancelled_caught else DialFault.CLOSED)
    kinds = (kind for begin, kind in SERVERS.items() if re.match(begin, answer.lstrip().lower()))
    return DialStepFailed(DialFault.NO_LIBP2P, next(kinds, "another kind of server"))


SERVERS = {  # by the first bytes of an answer, in lower case
    rb"http/|<html|<!doctype": "a web server (HTTP)",
    rb"ssh-": "an SSH server",
    rb"[\x15\x16]\x03": "a TLS server",
    rb"220[ -]": "a mail or FTP server",
}
