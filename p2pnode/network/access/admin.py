"""The user's requests to invite, allow or ban peers.

Each request updates the admission check first, and then the core, which informs the other members.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from typing import Any

from p2pnode.config.invitation import (
    LIFE_S,
    USES,
    encode,
)
from p2pnode.errors import ConfigError, ErrorCode
from p2pnode.network.access.inviting import Routes, address_string, invitation_document, invite
from p2pnode.network.access.policy import ALLOWED_MAX, Access, OpenAccess
from p2pnode.protocols.api.events import Allow, BanPeers, Event, StillHere
from p2pnode.protocols.wire.identity import PeerId, peer_from_text, peer_text


def parse_other_peer(text: str, local_peer: PeerId) -> PeerId:
    """Parse a peer id. Raises `ConfigError` if it is invalid or equals `local_peer`."""
    try:
        peer = peer_from_text(text)
    except ValueError as error:
        raise ConfigError(
            f"'{text}' is neither a member's name nor a peer id ({error}); `p2pnode peers` lists "
            "the members",
            code=ErrorCode.UNKNOWN_PEER,
            subject="peer",
        ) from None
    if peer == local_peer:
        raise ConfigError(
            "that is this node itself; give another peer's id",
            code=ErrorCode.INVALID_VALUE,
            subject="peer",
        )
    return peer


def _objection_to_allowing(peer: PeerId, access: Access) -> str:
    """Return why `peer` would not become a member whose updates count, or an empty string."""
    roster = access.roster
    if peer in roster.members:
        return ""
    if peer in roster.banned:
        return (
            "that peer is banned, so its updates would be ignored; it can join from a new data "
            "directory"
        )
    if peer in roster.removed:
        return "that peer was removed when its inviter was banned; send it a new invitation"
    if access.peer not in roster.members:
        return "this node is not a member now, so it cannot admit a peer; ask another member"
    if not roster.has_seat_below(access.peer, time.time()):
        return "the swarm is full; `p2pnode peers` shows who invited the most members"
    if len(access.allowed) >= ALLOWED_MAX:
        return f"{ALLOWED_MAX} allowed peers have not joined yet; send an invitation instead"
    return ""


class AccessAdmin:
    """Invites, admits and bans members. Get it from `Node.admission`.

    Its methods raise `ConfigError` in an open swarm, and until this node is a member itself. They
    raise `NotRunning` once the node has stopped.
    """

    def __init__(
        self,
        access: Access | OpenAccess,
        routes: Routes,
        post_event: Callable[[Event], None],
        *,
        check_running: Callable[[], None] = lambda: None,
    ) -> None:
        self._access = access
        self._routes = routes
        self._post_event = post_event
        self._check_running = check_running

    @property
    def invitation(self) -> str | None:
        """An invitation to pass on, if there is one.

        A member creates a new one. A node that is still joining passes on the one it received.
        """
        if isinstance(self._access, OpenAccess):
            return None
        if not self._access.keyring.keys:
            received = self._access.unused_invitation
            return encode(received) if received else None
        return self.invite()

    def invite(self, seconds: float = LIFE_S, uses: int = USES) -> str:
        """Create an invitation. Anyone who has it can join, so treat it like a password.

        Args:
            seconds: How long the invitation is valid. The default is seven days.
            uses: How many nodes the invitation admits.

        Returns:
            A string for `join(invitation=...)` or `p2pnode run --join`.

        Raises:
            ConfigError: An argument is out of range.
        """
        return invite(self._member_access, self._routes, seconds, uses)

    def allow(self, peer_id: str) -> str:
        """Admit a peer on this node without an invitation.

        Args:
            peer_id: The peer's id, `12D3KooW…`.

        Returns:
            The string that the peer joins with. It contains no secret.

        Raises:
            ConfigError: The peer id is invalid, or the peer could not become a member.
        """
        access = self._member_access
        peer = parse_other_peer(peer_id, access.peer)
        if len(access.allowed) >= ALLOWED_MAX // 4:  # Members no longer need their rows.
            for member in access.roster.members.keys() & access.allowed:
                access.disallow(member)
        if objection := _objection_to_allowing(peer, access):
            raise ConfigError(objection, code=ErrorCode.CANNOT_ALLOW, subject=peer_id)
        access.allow(peer)
        self._post_event(Allow(peer))
        return address_string(access, self._routes)

    def ban(self, peer_id: str, *, keep: Sequence[str] = ()) -> list[str]:
        """Ban a peer from the whole swarm, and remove its `subtree`.

        This also revokes all existing invitations.

        Args:
            peer_id: The peer to ban.
            keep: Members of its subtree that stay, with their own subtrees.

        Returns:
            The ids of the members that are removed with it.

        Raises:
            ConfigError: A peer id is invalid, the peer is the swarm's creator, or a member in
                `keep` is not in its subtree.
        """
        access = self._member_access
        peer = parse_other_peer(peer_id, access.peer)
        if peer == next(iter(access.roster.members), None):
            raise ConfigError(
                "nobody can ban the creator of a swarm; export the model and create a new swarm "
                "without it",
                code=ErrorCode.CANNOT_BAN_CREATOR,
            )
        kept = tuple(parse_other_peer(text, access.peer) for text in keep)
        if strangers := set(kept) - set(access.roster.subtree(peer)):
            raise ConfigError(
                f"{peer_text(min(strangers))} was not invited or admitted by that peer, so the ban "
                "does not affect it; don't list it among the members to keep",
                code=ErrorCode.UNKNOWN_PEER,
                subject="--keep",
            )
        removed = access.roster.subtree(peer, {access.peer, *kept})
        for other in {peer, *removed} & set(access.allowed):
            access.disallow(other)
        key = access.keyring.new_key().encode()
        self._post_event(BanPeers((peer,), key, kept, at=time.time()))
        return [peer_text(other) for other in removed]

    def subtree(self, peer_id: str) -> list[str]:
        """List the members that a peer has invited or admitted, directly or indirectly.

        Args:
            peer_id: The peer's id.

        Returns:
            Their peer ids. This node and its own subtree are excluded, because they stay if it bans
            the peer.

        Raises:
            ConfigError: The peer id is invalid, or is this node's own.
        """
        access = self._member_access
        peer = parse_other_peer(peer_id, access.peer)
        return [peer_text(other) for other in access.roster.subtree(peer, {access.peer})]

    def restore(self) -> None:
        """Pass the allowed peers to the core after a restart, and let it check in."""
        for peer in self._access.allowed:
            self._post_event(Allow(peer))
        if isinstance(self._access, Access):
            self._post_event(StillHere(time.time()))

    @property
    def _member_access(self) -> Access:
        self._check_running()
        if isinstance(self._access, OpenAccess):
            raise ConfigError(
                "this swarm is open, so anyone can join; turn `open` off to control access",
                code=ErrorCode.OPEN_SWARM,
            )
        if not self._access.keyring.keys:
            raise ConfigError(
                "this node isn't a member yet; try again after a member has admitted it",
                code=ErrorCode.NOT_ADMITTED,
            )
        return self._access

    def do(self, request: dict[str, Any]) -> dict[str, Any]:
        """Handle a request from the control socket. Raises `ConfigError` if it is invalid."""
        match request:
            case {"do": "invite"}:
                seconds = request.get("seconds", LIFE_S)
                uses = request.get("uses", USES)
                if isinstance(seconds, int | float) and isinstance(uses, int):
                    return invitation_document(self.invite(seconds, uses))
            case {"do": "allow", "peer": str(peer)}:
                return {"allowed": peer, "join": self.allow(peer)}
            case {"do": "ban", "peer": str(peer)}:
                keep = request.get("keep", [])
                if isinstance(keep, list) and all(isinstance(text, str) for text in keep):
                    return {"banned": [peer], "removed": self.ban(peer, keep=keep)}
            case {"do": "subtree", "peer": str(peer)}:
                return {"subtree": self.subtree(peer)}
        raise ConfigError(
            f"the request '{request['do']}' requires a peer", code=ErrorCode.INVALID_REQUEST
        )
