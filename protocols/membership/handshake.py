"""First and last messages on a link: hellos that don't fit together are refused, and every refusal
names its reason.

Owns the test whether two nodes belong to one swarm: digests of its name, and of the model's schema
with the encoding in which models travel. Also owns the texts for refused peers. A stranger learns
digests, no names. A peer that knows the swarm's name but has another model learns the names and
shapes of this node's last tensors. `core` and `membership` decide which peers to keep.
"""

from __future__ import annotations

from p2pnode.protocols.api.effects import Hangup, ReportKind
from p2pnode.protocols.api.links import PENALTY_DUPLICATE, Link, LinkState
from p2pnode.protocols.api.settings import CoreSettings, swarm_digest
from p2pnode.protocols.api.turn import Turn
from p2pnode.protocols.encoding import different_encodings
from p2pnode.protocols.encoding.classes import class_hashes, has_others, moved_class
from p2pnode.protocols.encoding.outline import difference, outline_text
from p2pnode.protocols.errors import RemoteError
from p2pnode.protocols.membership.hyparview import Membership
from p2pnode.protocols.membership.roster_sync import SHUT_OUT
from p2pnode.protocols.wire.codec import VERSION
from p2pnode.protocols.wire.identity import peer_text
from p2pnode.protocols.wire.messages import Bye, CloseReason, Hello

REFUSALS = {  # texts for refused peers
    CloseReason.OTHER_SWARM: "you belong to another swarm",
    CloseReason.OTHER_SCHEMA: "your model has another schema",
    CloseReason.OTHER_VERSION: f"you speak another version of the protocol, this is {VERSION}",
}


class Handshake:
    """Hellos and goodbyes of one node."""

    def __init__(self, settings: CoreSettings, members: Membership) -> None:
        self._settings = settings
        self._members = members
        self._swarm = swarm_digest(settings.swarm)
        self._classes = class_hashes(settings.classes)

    def hello(self, link: Link, turn: Turn) -> None:
        """Send this node's hello."""
        turn.send(
            link.peer,
            Hello(self._swarm, self._settings.schema, self._members.addresses, self._classes),
        )

    def on_hello(self, link: Link, hello: Hello, turn: Turn) -> bool:
        """Handle a peer's hello.

        Return whether both nodes fit together, and the link is open. Raise RemoteError for a
        second.
        """
        if link.state is not LinkState.GREETING:
            raise RemoteError("a second hello", PENALTY_DUPLICATE)
        link.addresses = hello.addresses
        if hello.swarm != self._swarm:
            self.refuse(link, CloseReason.OTHER_SWARM, "it belongs to another swarm", turn)
        elif hello.schema != self._settings.schema:
            self._refuse_schema(link, hello.schema, turn)
        elif moved := moved_class(self._settings.classes, hello.classes):
            name, ours, theirs = moved
            why = (
                "classes are numbered differently: '{}' is {} here and {} there; list them in the "
                "same order on both nodes"
            )
            told = why.format(name, theirs, ours)
            self.refuse(link, CloseReason.OTHER_SCHEMA, why.format(name, ours, theirs), turn, told)
        else:
            link.state = LinkState.OPEN
            if has_others(self._settings.classes, hello.classes):
                turn.report(
                    ReportKind.OTHER_CLASSES, link.peer, "has classes of other names than this node"
                )
        return link.state is LinkState.OPEN

    def _refuse_schema(self, link: Link, theirs: bytes, turn: Turn) -> None:
        ours = self._settings.schema
        if encodings := different_encodings(ours, theirs):
            mine, other = encodings
            why = (
                f"its encoding of models is '{other}', ours is '{mine}'; set the same `encoding` "
                "on both"
            )
            told = (
                f"your encoding of models is '{other}', ours is '{mine}'; set the same `encoding` "
                "on both"
            )
            self.refuse(link, CloseReason.OTHER_SCHEMA, why, turn, told)
        else:
            link.handshake.other_schema = theirs
            self._members.give_up(link.peer, turn.now, refused=True)
            text = outline_text(self._settings.outline, self._settings.limits.text_bytes_max)
            # The peer sends its outline, too: then the difference is known.
            turn.send(link.peer, Bye(CloseReason.OTHER_SCHEMA, text))

    def _other_schema(self, link: Link, outline: str = "") -> str:
        """Return the reason for refusing a peer with another schema, from the peer's `outline` if
        it sent one.
        """
        theirs = link.handshake.other_schema.hex()[:8]
        ours = self._settings.schema.hex()[:8]
        link.handshake.other_schema = b""
        return (
            "its model has another schema: "
            f"{difference(self._settings.outline, outline) or f'{theirs}, ours is {ours}'}"
        )

    def on_down(self, link: Link, turn: Turn) -> None:
        """Report a pending refusal without the peer's outline: the link is gone before it came."""
        if link.handshake.other_schema:
            self._tell_refusal(link, self._other_schema(link), turn)

    def refuse(self, link: Link, reason: CloseReason, why: str, turn: Turn, told: str = "") -> None:
        """Refuse a peer, and report `why` here and there.

        `told`: text for the peer, in place of that in `REFUSALS`.
        """
        self._tell_refusal(link, why, turn)
        self._members.give_up(link.peer, turn.now, refused=True)
        self._members.close(link, reason, told or REFUSALS[reason], turn)

    def _tell_refusal(self, link: Link, why: str, turn: Turn) -> None:
        link.handshake.refusal_reported = True
        text = f"peer {peer_text(link.peer)} refused by swarm '{self._settings.swarm}': {why}"
        turn.report(ReportKind.REFUSED, link.peer, text)

    def on_bye(self, link: Link, bye: Bye, turn: Turn) -> None:
        """Handle a peer's goodbye."""
        if link.handshake.other_schema:
            why = self._other_schema(
                link, bye.text if bye.reason is CloseReason.OTHER_SCHEMA else ""
            )
            self.refuse(link, CloseReason.OTHER_SCHEMA, why, turn)
            return
        self._members.on_bye(link, bye, turn)
        if (
            bye.reason in REFUSALS or bye.reason is CloseReason.FAULT
        ) and not link.handshake.refusal_reported:
            # The wire format has no separate code for a ban, only this fixed text.
            kind = ReportKind.BANNED if bye.text == SHUT_OUT else ReportKind.REFUSED
            turn.report(kind, link.peer, f"peer {peer_text(link.peer)} refused us: {bye.text}")
        turn.add(Hangup(link.peer, f"the peer said goodbye: {bye.text}"))
