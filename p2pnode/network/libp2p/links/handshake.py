"""The handshake that turns a libp2p connection into a link: a connection to an admitted peer.

The dialer sends a `LinkHello` on the control stream. The listener responds with a one-byte verdict
and, if it accepts, with a `LinkHello` too. A peer that fails the admission check gets no response.

A hello is encoded as the instance (16 bytes), the dial number (8), the upload and download rates (4
each), the length of the credentials (2), and the credentials.
"""

import struct
from dataclasses import dataclass
from enum import StrEnum

from p2pnode._bundled.libp2p.custom_types import TProtocol
from p2pnode._bundled.libp2p.io.exceptions import IOException
from p2pnode.network.admission import CREDENTIALS_BYTES_MAX, AdmissionCheck
from p2pnode.network.libp2p.links.frames import FrameReader
from p2pnode.protocols.wire.identity import PeerId
from p2pnode.status.link_failures import LinkFailure

# The listener's verdicts.
ACCEPTED = b"\x01"
REFUSED = b"\x00"
IN_USE = b"\x02"  # Another process with the dialer's identity has a link.

INSTANCE_BYTES = 16
HEAD = struct.Struct(f">{INSTANCE_BYTES}sQIIH")  # Everything before the credentials.
HEADER_ONLY = 1  # As a hello's `number`; see `initial_weights.py`.
RATE_MAX = 2**32 - 1  # 4 GB/s, which is effectively unlimited.


class SideProtocol(StrEnum):
    """The last part of the name of each protocol that needs no link."""

    INITIAL_WEIGHTS = "first"
    HOLE_PUNCHING = "dcutr"


class BadHello(ValueError):
    """A peer sent a malformed hello."""


@dataclass(frozen=True, slots=True)
class LinkHello:
    """The first message in each direction of a new link.

    Attributes:
        instance: A random id of the sender's process.
        number: The sender's dial counter, by which outdated dials are refused. The dialer sends the
            number of this dial, and the listener sends the number of its own latest dial.
        credentials: The dialer's proof that it may join, or the listener's proof of membership.
        upload: The sender's upload limit in bytes per second (0: unlimited).
        download: The sender's download limit in bytes per second (0: unlimited).
    """

    instance: bytes
    number: int
    credentials: bytes = b""
    upload: int = 0
    download: int = 0

    def encode(self) -> bytes:
        """Return the wire bytes. Raises `ValueError` if the credentials are too long."""
        size = len(self.credentials)
        if size > CREDENTIALS_BYTES_MAX:
            raise ValueError(f"credentials have at most {CREDENTIALS_BYTES_MAX} bytes, not {size}")
        upload = min(self.upload, RATE_MAX)
        download = min(self.download, RATE_MAX)
        return HEAD.pack(self.instance, self.number, upload, download, size) + self.credentials


async def read_hello(reader: FrameReader) -> LinkHello:
    """Read a hello. The caller sets the deadline. Raises `BadHello` or a network error."""
    instance, number, upload, download, size = HEAD.unpack(await reader.exactly(HEAD.size))
    if size > CREDENTIALS_BYTES_MAX:
        raise BadHello(
            f"a hello with {size} bytes of credentials, above the cap of {CREDENTIALS_BYTES_MAX}"
        )
    return LinkHello(instance, number, await reader.exactly(size), upload, download)


class LinkRefused(ValueError):
    """The dialed peer refused the link, or did not prove that it is a member."""


async def request_link(
    reader: FrameReader,
    hello: LinkHello,
    admission: AdmissionCheck,
    peer: PeerId,
) -> LinkHello:
    """Send a hello to `peer` and return its hello. The caller sets the deadline.

    Raises:
        LinkRefused: Either side refused the other.
    """
    await reader.stream.write(hello.encode())
    try:
        verdict = await reader.exactly(len(ACCEPTED))
    except IOException:
        # A failed admission check closes the connection without a response.
        raise LinkRefused(LinkFailure.NOT_ADMITTED) from None
    if verdict != ACCEPTED:
        raise LinkRefused(
            LinkFailure.IDENTITY_IN_USE if verdict == IN_USE else LinkFailure.LINK_REFUSED
        )
    reply = await read_hello(reader)
    if reason := admission.verify_reply(peer, reply.credentials):
        raise LinkRefused(reason)
    return reply


def side_protocol(tag: str, name: SideProtocol) -> TProtocol:
    """Return the name of one of the swarm's protocols that need no link."""
    return TProtocol(link_protocols(tag)[0].removesuffix("control") + name)


def link_protocols(tag: str) -> tuple[TProtocol, TProtocol]:
    """Return the names of the control and bulk protocols. For `tag`, see `AdmissionCheck.tag`."""
    base = f"/p2pnode/1/{tag}" if tag else "/p2pnode/1"
    return TProtocol(f"{base}/control"), TProtocol(f"{base}/bulk")
