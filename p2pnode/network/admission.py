"""TODO."""

from __future__ import annotations

from typing import Protocol

from p2pnode.protocols.wire.identity import PeerId

# Credentials, or the reply to them: four proofs and eight keys need half of it.
CREDENTIALS_BYTES_MAX = 1024


class AdmissionCheck(Protocol):
    """Decides which peers may have a link.

    Called in the transport's own thread: quick, safe from any thread, never raises.

    Noise has proved both sides' keys before, so credentials and replies may be bound to the two
    peer ids.
    """

    @property
    def tag(self) -> str:
        """Part of our protocols' names: non-members, who don't know it, can't ask for them.

        '' in an open swarm.
        """

    def allows(self, peer: PeerId) -> bool:
        """Return True if `peer` may ask for a link at all. False for banned peers."""

    def credentials(self, peer: PeerId) -> bytes:
        """Return the proof of our membership for `peer`, which we dialed; at most
        CREDENTIALS_BYTES_MAX.
        """

    def verify(self, peer: PeerId, credentials: bytes) -> bytes | None:
        """Check the credentials of `peer`, which dialed us.

        Returns our reply (CREDENTIALS_BYTES_MAX at most); None: refused.
        """

    def verify_reply(self, peer: PeerId, reply: bytes) -> str:
        """Check the reply of `peer`, which we dialed and which admitted us.

        Returns why it is no member; '' when it is one.
        """


class OpenAdmission:
    """The gate of an open swarm: it admits every peer."""

    tag = ""

    def allows(self, peer: PeerId) -> bool:
        """Return True for every peer."""
        return True

    def credentials(self, peer: PeerId) -> bytes:
        """Return no credentials."""
        return b""

    def verify(self, peer: PeerId, credentials: bytes) -> bytes | None:
        """Admit `peer`."""
        return b""

    def verify_reply(self, peer: PeerId, reply: bytes) -> str:
        """Accept every peer as a member."""
        return ""
