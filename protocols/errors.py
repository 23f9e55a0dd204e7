"""Errors caused by peers."""

from __future__ import annotations


class RemoteError(Exception):
    """Error for a peer that broke the protocol.

    Never leaves `Core.handle`: it becomes a penalty and a report.

    `penalty` is in points of `Limits.penalty_graylist`.
    """

    def __init__(self, reason: str, penalty: float) -> None:
        super().__init__(reason)
        self.reason = reason
        self.penalty = penalty


class OtherVersion(RemoteError):
    """Error for a hello in another version of the protocol.

    As the first message on a link it brings no penalty.
    """
