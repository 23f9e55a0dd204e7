"""TODO."""

from __future__ import annotations

import time
from collections.abc import Callable
from typing import Any

from p2pnode.config.invitation import (
    LIFE_S,
    USES,
    encode,
)
from p2pnode.errors import ConfigError
from p2pnode.network.access.inviting import address_string, invitation_document, invite
from p2pnode.network.access.policy import Access, OpenAccess
from p2pnode.protocols.api.events import Allow, BanPeers, Event, Renew
from p2pnode.protocols.wire.identity import PeerId, peer_from_text, peer_text


def parse_other_peer(text: str, ourselves: PeerId) -> PeerId:
    """Return the peer with that id. Raises ConfigError for an invalid id, or this node's own."""
    try:
        peer = peer_from_text(text)
    except ValueError as error:
        raise ConfigError(
            f"'{text}' is no member's name and no peer id ({error}); `p2pnode peers` lists the "
            "members"
        ) from None
    if peer == ourselves:
        raise ConfigError("that is this node itself; give another peer's id")
    return peer


class AccessAdmin:
    """Interface for admitting and banning peers through this node.

    `addresses`: its own. `post_event`: tells its core.
    """

    def __init__(
        self,
        access: Access | OpenAccess,
        addresses: tuple[str, ...],
        post_event: Callable[[Event], None],
    ) -> None:
        self._access = access
        self._addresses = addresses
        self._post_event = post_event

    @property
    def invitation(self) -> str | None:
        """Invitation for others: a member's fresh one, before that the one this node was given.

        None if there is none.
        """
        if isinstance(self._access, OpenAccess):
            return None
        if not self._access.keyring.keys:
            return encode(given) if (given := self._access.unused_invitation) else None
        try:
            return self.invite()
        except ConfigError:  # the invitation by which this node came is used up
            return None

    def invite(self, seconds: float = LIFE_S, uses: int = USES) -> str:
        """Return an invitation for so many nodes and seconds, for their `join`.

        It admits every node that has it: keep it secret.

        Raises ConfigError in an open swarm, and while this node isn't let in itself.
        """
        return invite(self._member_access, self._addresses, seconds, uses)

    def allow(self, peer_id: str) -> str:
        """Let a peer in here without an invitation, even if it is banned.

        Return the string for its `join`, which is no secret.

        Raises ConfigError as `invite`, or for an invalid peer id.
        """
        access = self._member_access
        peer = parse_other_peer(peer_id, access.peer)
        access.allow(peer)
        self._post_event(Allow(peer))
        return address_string(access, self._addresses)

    def ban(self, peer_id: str, *, all_invited: bool = False) -> list[str]:
        """Ban a peer from the swarm, for all members, under any id. Ends all present invitations.

        `all_invited`: also ban all peers that came by the same invitation. Returns the ids of the
        banned peers. Raises ConfigError as `allow`.
        """
        access = self._member_access
        peers = [
            parse_other_peer(peer_id, access.peer),
            *(self._came_with(peer_id) if all_invited else ()),
        ]
        if next(iter(access.roster.members), None) in peers:
            raise ConfigError(
                "nobody can ban the creator of a swarm; found a new one without it: `p2pnode "
                "renew NEW_DIR --without ID`"
            )
        for peer in set(peers) & set(access.allowed):
            access.disallow(peer)
        self._post_event(BanPeers(tuple(peers), access.keyring.new_key().encode()))
        return [peer_text(peer) for peer in peers]

    def _came_with(self, peer_id: str) -> list[PeerId]:
        """Return the peers that came by the same invitation, or by one of their invitations, except
        this node.
        """
        access = self._member_access
        return [
            peer
            for peer in access.roster.came_with(parse_other_peer(peer_id, access.peer))
            if peer != access.peer
        ]

    def restore(self) -> None:
        """Tell the core, after a restart, which peers were allowed here."""
        for peer in self._access.allowed:
            self._post_event(Allow(peer))

    @property
    def _member_access(self) -> Access:
        if isinstance(self._access, OpenAccess):
            raise ConfigError(
                "this swarm is open: anybody comes in, under any name; start it without --open to "
                "decide who"
            )
        if not self._access.keyring.keys:
            raise ConfigError(
                "this node isn't let in itself yet; try again when it has met a member"
            )
        return self._access

    def do(self, request: dict[str, Any]) -> dict[str, Any]:
        """Carry out a request of the control API. Raises ConfigError."""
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
            case {"do": "renew", "invitation": str(invitation), "without": list(without)}:
                left_out = tuple(peer_from_text(peer) for peer in without)
                self._post_event(Renew(invitation, left_out, time.time()))
                return {
                    "invited": len(
                        self._member_access.roster.members.keys()
                        - {*left_out, self._member_access.peer}
                    )
                }
            case {"do": "renewals"}:
                told = self._member_access.roster.renewals
                return {
                    "renewals": [
                        {"by": peer_text(one.by), "invitation": one.invitation, "at": one.at}
                        for one in told
                    ]
                }
            case {"do": "came_with", "peer": str(peer)}:
                return {"came_with": [peer_text(other) for other in self._came_with(peer)]}
        raise ConfigError(f"'{request['do']}' lacks its peer")
