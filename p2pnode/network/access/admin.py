"""The user's requests to invite, allow or ban peers.

Each request updates the admission check first, and then the core, which informs the other members.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from p2pnode.config.invitation import (
    LIFE_S,
    USES,
    encode,
)
from p2pnode.errors import ConfigError, ErrorCode
from p2pnode.network.access.inviting import Routes, address_string, invitation_document, invite
from p2pnode.network.access.policy import Access, OpenAccess
from p2pnode.protocols.api.events import Allow, BanPeers, Event
from p2pnode.protocols.wire.identity import PeerId, peer_from_text, peer_text


def parse_other_peer(text: str, local_peer: PeerId) -> PeerId:
    """Parse a peer id. Raises `ConfigError` if it is invalid or equals `local_peer`."""
    try:
        peer = peer_from_text(text)
    except ValueError as error:
        raise ConfigError(
            f"'{text}' is no member's name and no peer id ({error}); `p2pnode peers` lists the "
            "members",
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


class AccessAdmin:
    """Admits and bans peers through this node.

    `invite`, `allow` and `ban` raise `ConfigError` in an open swarm, and while this node is not a
    member itself.

    Args:
        access: This node's access state.
        routes: The addresses and relays for invitations.
        post_event: Delivers an event to the core.
    """

    def __init__(
        self,
        access: Access | OpenAccess,
        routes: Routes,
        post_event: Callable[[Event], None],
    ) -> None:
        self._access = access
        self._routes = routes
        self._post_event = post_event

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
        try:
            return self.invite()
        except ConfigError:  # The invitation that this node joined with is used up.
            return None

    def invite(self, seconds: float = LIFE_S, uses: int = USES) -> str:
        """Create an invitation. Anyone who has it can join, so treat it like a password.

        Args:
            seconds: How long the invitation is valid.
            uses: How many nodes the invitation admits.

        Raises:
            ConfigError: An argument is out of range, or this node may invite no more nodes.
        """
        return invite(self._member_access, self._routes, seconds, uses)

    def allow(self, peer_id: str) -> str:
        """Admit a peer on this node without an invitation, even if it is banned.

        Returns:
            The string that the peer joins with. It contains no secret.

        Raises:
            ConfigError: The peer id is invalid.
        """
        access = self._member_access
        peer = parse_other_peer(peer_id, access.peer)
        access.allow(peer)
        self._post_event(Allow(peer))
        return address_string(access, self._routes)

    def ban(self, peer_id: str, *, all_invited: bool = False) -> list[str]:
        """Ban a peer from the whole swarm. This also revokes all existing invitations.

        Args:
            peer_id: The peer to ban.
            all_invited: Also ban all peers that joined with the same invitation.

        Returns:
            The ids of the banned peers.

        Raises:
            ConfigError: The peer id is invalid, or the ban would include the swarm's creator.
        """
        access = self._member_access
        peers = [parse_other_peer(peer_id, access.peer)]
        if all_invited:
            peers += self._came_with(peer_id)
        creator = next(iter(access.roster.members), None)
        if creator in peers:
            raise ConfigError(
                "nobody can ban the creator of a swarm; export the model and create a new swarm "
                "without it",
                code=ErrorCode.CANNOT_BAN_CREATOR,
            )
        for peer in set(peers) & set(access.allowed):
            access.disallow(peer)
        self._post_event(BanPeers(tuple(peers), access.keyring.new_key().encode()))
        return [peer_text(peer) for peer in peers]

    def _came_with(self, peer_id: str) -> list[PeerId]:
        """Return the other peers that joined through the same invitation, even indirectly."""
        access = self._member_access
        return [
            peer
            for peer in access.roster.came_with(parse_other_peer(peer_id, access.peer))
            if peer != access.peer
        ]

    def restore(self) -> None:
        """Pass the allowed peers to the core after a restart."""
        for peer in self._access.allowed:
            self._post_event(Allow(peer))

    @property
    def _member_access(self) -> Access:
        if isinstance(self._access, OpenAccess):
            raise ConfigError(
                "this swarm is open, so anyone can join; start it without --open to control access",
                code=ErrorCode.OPEN_SWARM,
            )
        if not self._access.keyring.keys:
            raise ConfigError(
                "this node isn't a member yet; try again when it has met one",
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
                return {"banned": self.ban(peer, all_invited=request.get("all_invited") is True)}
            case {"do": "came_with", "peer": str(peer)}:
                return {"came_with": [peer_text(other) for other in self._came_with(peer)]}
        raise ConfigError(f"'{request['do']}' lacks its peer", code=ErrorCode.INVALID_REQUEST)
