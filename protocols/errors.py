"""Errors caused by peers."""

from enum import StrEnum


class Violation(StrEnum):
    """Identifies how a peer broke the protocol."""

    MALFORMED = "malformed"  # A frame can't be decoded, or a field has an impossible value.
    OVERSIZED = "oversized"
    BAD_SIGNATURE = "bad-signature"
    UNEXPECTED = "unexpected"  # A message is unrequested, repeated or out of order.
    FLOOD = "flood"  # A peer exceeded a rate limit.
    OTHER_VERSION = "other-version"
    BAD_OFFER = "bad-offer"  # A signed offer makes impossible claims.
    BAD_MODEL = "bad-model"  # A model does not match the schema, or is not finite.
    BAD_CHUNK = "bad-chunk"  # A chunk does not match its digest.
    BAD_REQUEST = "bad-request"  # A request names data that cannot exist, or too much of it.
    EQUIVOCATION = "equivocation"  # An author signed two versions under one number.
    STALLED = "stalled"  # A peer did not deliver what it offered.


class RemoteError(Exception):
    """A peer broke the protocol. `Core.handle` turns this into a penalty and a report.

    Args:
        reason: What the peer did, for the log.
        penalty: Points that count toward `PENALTY_GRAYLIST`.
        code: The kind of violation.
    """

    def __init__(self, reason: str, penalty: float, *, code: Violation) -> None:
        super().__init__(reason)
        self.reason = reason
        self.penalty = penalty
        self.code = code


class OtherVersion(RemoteError):
    """A peer uses another protocol version. There is no penalty if it is a link's first message."""
