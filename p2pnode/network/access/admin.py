"""The user's requests to invite or ban peers.

Only the swarm's creator can do that. Other members can pass their own invitation on.
"""

from collections.abc import Callable
from contextlib import suppress
from typing import Any

from p2pnode.config.invitation import LIFE_S, USES, encode
from p2pnode.errors import ConfigError, ErrorCode
from p2pnode.network.access.inviting import Routes, invite, pass_on
from p2pnode.network.access.policy import Access, OpenAccess
from p2pnode.protocols.api.events import BanPeer, Event
from p2pnode.protocols.wire.identity import PeerId, peer_from_text
from p2pnode.status.reach import invitation_document


def parse_other_peer(text: str, local_peer: PeerId) -> PeerId:
    """Parse a peer id. Raises `ConfigError` if it is invalid or equals `local_peer`."""
    try:
        peer = peer_from_text(text)
    except ValueError as error:
        raise ConfigError(
            f"'{text}' is neither a member's name nor a peer id ({error})",
            "`p2pnode peers` lists the members",
            code=ErrorCode.UNKNOWN_PEER,
            subject="peer",
        ) from None
    if peer == local_peer:
        raise ConfigError(
            "that is this node itself",
            "give another peer's id",
            code=ErrorCode.INVALID_VALUE,
            subject="peer",
        )
    return peer


def _check_room(access: Access) -> None:
    if access.roster.is_full:
        raise ConfigError(
            f"the swarm is full, with {len(access.roster.members):,} members",
            "ban members that have left for good",
            "export the model and create a new swarm",
            code=ErrorCode.SWARM_FULL,
        )


class AccessAdmin:
    """Invites and bans members. Get it from `Node.admission`.

    Its methods raise `ConfigError` in an open swarm, and until this node is a member itself. They
    raise `NotRunning` once the node has stopped.
    """

    def __init__(
        self,
        access: Access | OpenAccess,
        routes: Routes,
        post_event: Callable[[Event], None],
        *,
        is_connected: bool = False,
        is_banned: bool = False,
        check_running: Callable[[], None] = lambda: None,
    ) -> None:
        self._access = access
        self._routes = routes
        self._post_event = post_event
        self._is_connected = is_connected
        self._is_banned = is_banned
        self._check_running = check_running

    @property
    def invitation(self) -> str | None:
        """The result of `invite`, or None if there is no invitation to give.

        A node that is still joining returns the invitation that it received.
        """
        if isinstance(self._access, Access) and not self._access.keyring.keys:
            received = self._access.unused_invitation
            return encode(received) if received else None
        with suppress(ConfigError):
            return self.invite()
        return None

    def invite(self, seconds: float | None = None, uses: int | None = None) -> str:
        """Return an invitation. Anyone who has it can join, so treat it like a password.

        The swarm's creator signs a new invitation. Any other member passes on the invitation that
        it was given, with its own addresses, and cannot choose `seconds` or `uses`.

        Args:
            seconds: How long the invitation is valid. The default is seven days.
            uses: How many nodes the invitation admits. The default is 20.

        Returns:
            A string for `join(invitation=...)` or `p2pnode run --join`.

        Raises:
            ConfigError: An argument is out of range, or the swarm is full. Also if this member is
                not the creator, and its own invitation admits nobody anymore.
        """
        access = self._member_access
        _check_room(access)
        if not access.keyring.created and seconds is None and uses is None:
            return pass_on(access, self._routes)
        return invite(
            self._creator_access("choose an invitation's lifetime and uses"),
            self._routes,
            seconds=LIFE_S if seconds is None else seconds,
            uses=USES if uses is None else uses,
        )

    def ban(self, peer_id: str, *, force: bool = False) -> int:
        """Ban a peer from the whole swarm. Its earlier updates stay in the model.

        This also revokes all invitations. Members that this node has not heard of are removed, and
        need a new invitation, because the banned member may have made them up.

        Args:
            peer_id: The peer to ban.
            force: Ban even if no member is connected, which could know of further members.

        Returns:
            The number of members that stay, including this node.

        Raises:
            ConfigError: This node is not the swarm's creator, the peer id is invalid, no member is
                connected, or the swarm has too many bans.
        """
        access = self._creator_access("ban a peer")
        peer = parse_other_peer(peer_id, access.peer)
        if not access.roster.can_ban:
            raise ConfigError(
                f"the swarm has reached its limit of {len(access.roster.banned):,} bans",
                "export the model and create a new swarm",
                code=ErrorCode.SWARM_FULL,
            )
        if not (self._is_connected or force):
            raise ConfigError(
                "nobody was banned, because no member is connected, and a ban removes everyone "
                "who has joined without this node's knowledge",
                "let this node connect first",
                "add --force if nobody has joined since it was last online",
                code=ErrorCode.NOT_CONNECTED,
            )
        staying = len(access.roster.members.keys() - {peer})
        self._post_event(BanPeer(peer, access.keyring.new_key().encode()))
        return staying

    def _creator_access(self, action: str) -> Access:
        access = self._member_access
        if not access.keyring.created:
            raise ConfigError(
                f"only the swarm's creator can {action}",
                "`p2pnode peers` shows who that is",
                code=ErrorCode.CREATOR_ONLY,
            )
        return access

    @property
    def _member_access(self) -> Access:
        self._check_running()
        if isinstance(self._access, OpenAccess):
            raise ConfigError(
                "this swarm is open, so anyone can join",
                "turn `open` off to control access",
                code=ErrorCode.INVALID_REQUEST,
            )
        if not self._access.keyring.keys:
            raise ConfigError(
                "this node isn't a member yet",
                "try again after a member has admitted it",
                code=ErrorCode.NOT_ADMITTED,
            )
        if self._is_banned and not self._access.keyring.created:
            raise ConfigError(
                "this node is banned from the swarm, so its invitation admits nobody",
                "ask the swarm's creator",
                code=ErrorCode.CREATOR_ONLY,
            )
        return self._access

    def do(self, request: dict[str, Any]) -> dict[str, Any]:
        """Handle a request from the control socket. Raises `ConfigError` if it is invalid."""
        match request:
            case {"do": "invite"}:
                seconds = request.get("seconds")
                uses = request.get("uses")
                if isinstance(seconds, int | float | None) and isinstance(uses, int | None):
                    return invitation_document(self.invite(seconds, uses))
            case {"do": "ban", "peer": str(peer)}:
                members = self.ban(peer, force=request.get("force") is True)
                return {"banned": peer, "members": members}
        raise ConfigError(
            f"the request '{request['do']}' requires a peer", code=ErrorCode.INVALID_REQUEST
        )
