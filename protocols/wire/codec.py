"""Convert between frames and messages.

A frame consists of a version byte, a type byte, and the output of the message's `pack`. As in h11,
there is one entry point for peers' bytes, and it can only fail with `RemoteError`.

Nodes of different versions refuse each other. For that, all versions keep the type byte of `Hello`,
and the whole format of `Bye`.
"""

from p2pnode.protocols.errors import OtherVersion, RemoteError, Violation
from p2pnode.protocols.wire.fields import PENALTY_MALFORMED, malformed
from p2pnode.protocols.wire.limits import Limits
from p2pnode.protocols.wire.messages import MESSAGES, Bye, Hello, Message

VERSION = 9  # tests/project/test_versions.py fails if the format changes without it.
HEADER_BYTES = 2


def encode(message: Message) -> bytes:
    """Return the frame of a message."""
    return b"".join((bytes((VERSION, message.TYPE)), *message.pack()))


def decode(frame: bytes, limits: Limits) -> Message:
    """Return the message in `frame`.

    Raises:
        RemoteError: The frame is invalid. No input raises any other exception.
    """
    if len(frame) < HEADER_BYTES:
        raise malformed("frame shorter than its header")
    version = frame[0]
    message_type = MESSAGES.get(frame[1])
    if version != VERSION and message_type is not Bye:
        error_type = OtherVersion if message_type is Hello else RemoteError
        reason = f"it speaks version {version} of the protocol, this is version {VERSION}"
        raise error_type(reason, PENALTY_MALFORMED, code=Violation.OTHER_VERSION)
    if message_type is None:
        raise malformed(f"frame of unknown type {frame[1]}")
    if len(frame) > limits.frame_bytes_max and not message_type.MAY_BE_LARGE:
        reason = f"control frame of {len(frame)} bytes"
        raise RemoteError(reason, PENALTY_MALFORMED, code=Violation.OVERSIZED)
    return message_type.unpack(memoryview(frame)[HEADER_BYTES:], limits)
