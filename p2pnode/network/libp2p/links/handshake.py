"""TODO."""

from __future__ import annotations

import struct
from dataclasses import dataclass

import trio
from libp2p.custom_types import TProtocol
from libp2p.io.exceptions import IOException
from libp2p.network.connection.swarm_connection import SwarmConn
from libp2p.network.stream.net_stream import NetStream

from p2pnode.network.admission import CREDENTIALS_BYTES_MAX, AdmissionCheck
from p2pnode.network.libp2p.host.host import (
    ANSWER_S_MAX,
)
from p2pnode.network.libp2p.links.link import FrameReader
from p2pnode.network.reasons import LinkFailure
from p2pnode.protocols.wire.identity import PeerId

# in use: the dialer's identity, by another process that has a link
ACCEPTED = b"\x01"
REFUSED = b"\x00"
IN_USE = b"\x02"
INSTANCE_BYTES = 16
HEAD = struct.Struct(f">{INSTANCE_BYTES}sQIIH")  # all of a hello before the bytes for the gate
ECHO_BYTES = 3000  # fills two packets on Ethernet
RATE_MAX = 2**32 - 1  # 4 GB/s: no limit in practice


class BadHello(ValueError):
    """A peer sent something else than a hello."""


@dataclass(frozen=True, slots=True)
class LinkHello:
    """A hello: the sender's process, the number of the dial, the bytes for the gate, and the
    sender's own rates.
    """

    instance: bytes
    number: int
    credentials: bytes = b""
    upload: int = 0
    download: int = 0

    def encode(self) -> bytes:
        """Return the hello as wire bytes.

        Raises ValueError when the gate's part is too long: our own mistake.
        """
        if len(self.credentials) > CREDENTIALS_BYTES_MAX:
            raise ValueError(f"{len(self.credentials)} bytes are too many for the gate")
        upload = min(self.upload, RATE_MAX)
        download = min(self.download, RATE_MAX)
        return (
            HEAD.pack(self.instance, self.number, upload, download, len(self.credentials))
            + self.credentials
        )


async def read_hello(reader: FrameReader) -> LinkHello:
    """Read the next hello.

    Raises BadHello, or what the stream raises; the deadline is the caller's.
    """
    instance, number, upload, download, size = HEAD.unpack(await reader.exactly(HEAD.size))
    if size > CREDENTIALS_BYTES_MAX:
        raise BadHello(
            f"a hello with {size} bytes for the gate, above the cap of {CREDENTIALS_BYTES_MAX}"
        )
    return LinkHello(instance, number, await reader.exactly(size), upload, download)


class LinkRefused(ValueError):
    """The peer that we dialed refuses the link, or is no member; the text says why."""


async def request_link(
    control: NetStream,
    reader: FrameReader,
    hello: LinkHello,
    admission: AdmissionCheck,
    peer: PeerId,
) -> LinkHello:
    """Send our hello to `peer`, and return its answer.

    Raises LinkRefused, or FAULTS; the deadline is the caller's.
    """
    await control.write(hello.encode())
    try:
        verdict = await reader.exactly(len(ACCEPTED))
    except IOException:
        # The gate refuses by closing the connection without an answer.
        raise LinkRefused(LinkFailure.NOT_ADMITTED) from None
    if verdict != ACCEPTED:
        raise LinkRefused(
            LinkFailure.IDENTITY_IN_USE if verdict == IN_USE else LinkFailure.LINK_REFUSED
        )
    answer = await read_hello(reader)
    if why := admission.verify_reply(peer, answer.credentials):
        raise LinkRefused(why)
    return answer


def side_protocol(tag: str, name: str) -> TProtocol:
    """Return the name of a protocol that needs no link, in a swarm with this tag."""
    return TProtocol(link_protocols(tag)[0].removesuffix("control") + name)


async def answer_echo(stream: NetStream, connection: SwarmConn) -> None:
    """Send a peer's bytes back, so that its `doctor` can test full-sized packets in both
    directions.

    Raises FAULTS.
    """
    with trio.fail_after(ANSWER_S_MAX):
        await stream.write(await FrameReader(stream).exactly(ECHO_BYTES))


def link_protocols(tag: str) -> tuple[TProtocol, TProtocol]:
    """Return the names of the control and the bulk protocol in a swarm with this tag ('' when it is
    open).
    """
    base = f"/p2pnode/1/{tag}" if tag else "/p2pnode/1"
    return TProtocol(f"{base}/control"), TProtocol(f"{base}/bulk")
