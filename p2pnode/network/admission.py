"""The admission check, which a transport consults before a connection becomes a link.

The dialer sends `credentials`, the listener checks them with `verify`, and the dialer checks the
listener's reply with `verify_reply`. `access/policy.py` implements the check for invitation-only
swarms.
"""

from typing import Protocol

from p2pnode.protocols.wire.identity import PeerId

# Limit on credentials and on the reply. Four proofs and eight keys take half of it.
CREDENTIALS_BYTES_MAX = 1024


class AdmissionCheck(Protocol):
    """Decides which peers may have a link.

    The transport calls these methods from its own thread, so they must be fast and thread-safe, and
    must not raise. Noise has already authenticated both peer ids, so credentials and replies can be
    bound to them.
    """

    @property
    def tag(self) -> str:
        """Part of the swarm's protocol names, so that non-members cannot request them.

        It is empty in an open swarm.
        """

    def allows(self, peer: PeerId) -> bool:
        """Return True if `peer` may request a link at all, that is, if it is not banned."""

    def credentials(self, peer: PeerId) -> bytes:
        """Return this node's proof of membership for `peer`, at most `CREDENTIALS_BYTES_MAX`."""

    def verify(self, peer: PeerId, credentials: bytes) -> bytes | None:
        """Check the credentials of a peer that dialed this node.

        Returns:
            The reply, at most `CREDENTIALS_BYTES_MAX`, or None to refuse the peer.
        """

    def would_admit(self, peer: PeerId, credentials: bytes) -> bool:
        """Check credentials without admitting the peer, so that no invitation is used up."""

    def verify_reply(self, peer: PeerId, reply: bytes) -> str:
        """Check the reply of a peer that admitted this node.

        Returns:
            The reason to refuse the peer, or an empty string if it is a member.
        """


class OpenAdmission:
    """The admission check of an open swarm, which admits every peer."""

    tag = ""

    def allows(self, peer: PeerId) -> bool:
        return True

    def credentials(self, peer: PeerId) -> bytes:
        return b""

    def verify(self, peer: PeerId, credentials: bytes) -> bytes | None:
        return b""

    def would_admit(self, peer: PeerId, credentials: bytes) -> bool:
        return True

    def verify_reply(self, peer: PeerId, reply: bytes) -> str:
        return ""
