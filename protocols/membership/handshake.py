"""The first and last messages on a link: compare hellos, and explain every refusal.

Two nodes are compatible if they agree on two digests: that of the swarm's name, and that of the
model's schema and encoding. A stranger learns only those digests. A peer that knows the swarm's
name but has another model also learns the names and shapes of this node's last tensors. Members
then exchange their models' traits, and report a difference without refusing each other.

A peer of another run may have any model. It stays a visitor; see `visits`. A node that enters a
run sends a second hello. Each side takes the other as an ordinary peer once it has both hellos of
that run, so a link outlasts the choice of the run.
"""

from p2pnode.protocols.api.effects import Hangup, Report, ReportKind
from p2pnode.protocols.api.links import PENALTY_DUPLICATE, Link, LinkState
from p2pnode.protocols.api.settings import CoreSettings, swarm_digest
from p2pnode.protocols.api.turn import Turn
from p2pnode.protocols.encoding import different_encodings
from p2pnode.protocols.encoding.classes import class_hashes, has_others, moved_class
from p2pnode.protocols.encoding.outline import Mismatch, difference, outline_text
from p2pnode.protocols.encoding.traits import describe_differences, select_traits
from p2pnode.protocols.errors import RemoteError, Violation
from p2pnode.protocols.membership.hyparview import Membership
from p2pnode.protocols.membership.roster_sync import BANNED_TEXT, REMOVED_TEXT, UNINVITED_TEXT
from p2pnode.protocols.wire.codec import VERSION
from p2pnode.protocols.wire.limits import TEXT_BYTES_MAX
from p2pnode.protocols.wire.messages import Bye, CloseReason, Hello, ModelTraits
from p2pnode.protocols.wire.quoting import quote

REFUSALS = {  # The default text that a refused peer receives.
    CloseReason.OTHER_SWARM: "you belong to another swarm",
    CloseReason.OTHER_SCHEMA: "your model differs",
    CloseReason.OTHER_VERSION: f"you speak another version of the protocol, this is {VERSION}",
}
_HINTS_BY_FAREWELL = {
    BANNED_TEXT: ("to return, ask for a new invitation, and join from a new data directory",),
    REMOVED_TEXT: ("ask the swarm's creator for a new invitation",),
    UNINVITED_TEXT: ("ask the swarm's creator for a new invitation",),
}
_DEFAULT_HINTS = ("check that both nodes have the same swarm, model and version",)
_NAME_PREFIX = "I am "  # Of the first `Bye` to a peer of another version.


def _class_order_text(name: str, here: int, there: int) -> str:
    return f"classes are numbered differently: '{name}' is {here} here and {there} there"


def _explain_version(link: Link, farewell: str = "") -> Mismatch:
    """Describe the pending version mismatch, and clear it."""
    version = link.handshake.other_version or 0
    link.handshake.other_version = None
    if farewell.startswith(_NAME_PREFIX):
        link.handshake.name = farewell.removeprefix(_NAME_PREFIX)
    return Mismatch(
        f"it speaks version {version} of the protocol, and this node version {VERSION}",
        (f"upgrade p2pnode {'there' if version < VERSION else 'here'}",),
    )


class Handshake:
    """Sends and checks `Hello` and `ModelTraits` messages, and handles `Bye`."""

    def __init__(self, settings: CoreSettings, membership: Membership) -> None:
        self._settings = settings
        self._membership = membership
        self._swarm = swarm_digest(settings.swarm)
        self._classes = class_hashes(settings.classes)
        self._traits = select_traits(settings.traits)

    def send_hello(self, link: Link, turn: Turn) -> None:
        settings = self._settings
        addresses = self._membership.addresses
        hello = Hello(self._swarm, settings.schema, addresses, self._classes, settings.run)
        turn.send(link.peer, hello)

    def on_hello(self, link: Link, hello: Hello, turn: Turn) -> bool:
        """Open the link if the peer is compatible, or else refuse it. Return True if it is open.

        Raises:
            RemoteError: The peer has already sent a hello.
        """
        if link.state is not LinkState.GREETING:
            raise RemoteError("a second hello", PENALTY_DUPLICATE, code=Violation.UNEXPECTED)
        link.addresses = hello.addresses
        if hello.swarm != self._swarm:
            mismatch = Mismatch(f"it belongs to another swarm than '{self._settings.swarm}'")
            self.refuse(link, CloseReason.OTHER_SWARM, mismatch, turn)
        elif self._is_visitor(hello):
            link.state = LinkState.OPEN
            link.handshake.visitor_hello = hello
        elif hello.schema != self._settings.schema:
            self._refuse_schema(link, hello.schema, turn)
        elif moved := moved_class(self._settings.classes, hello.classes):
            name, local_index, remote_index = moved
            mismatch = Mismatch(
                _class_order_text(name, local_index, remote_index),
                ("list the classes in the same order on both nodes",),
            )
            peer_message = _class_order_text(name, remote_index, local_index)
            self.refuse(link, CloseReason.OTHER_SCHEMA, mismatch, turn, peer_message=peer_message)
        else:
            link.state = LinkState.OPEN
            if has_others(self._settings.classes, hello.classes):
                text = "has different class names than this node"
                turn.report(ReportKind.OTHER_CLASSES, link.peer, text)
        return link.state is LinkState.OPEN

    def on_second_hello(self, link: Link, hello: Hello, turn: Turn) -> None:
        """Process the hello with which a visitor enters a run.

        Raises:
            RemoteError: It has done so before.
        """
        if link.handshake.has_entered_run:
            raise RemoteError("a third hello", PENALTY_DUPLICATE, code=Violation.UNEXPECTED)
        link.handshake.has_entered_run = True
        self.compare_again(link, hello, turn)

    def compare_again(self, link: Link, hello: Hello, turn: Turn) -> None:
        """Repeat the handshake with a visitor's latest hello, if both are in one run now."""
        handshake = link.handshake
        if self._is_visitor(hello):
            handshake.visitor_hello = hello
            return
        handshake.visitor_hello = None
        handshake.name = handshake.run_notice.member if handshake.run_notice else ""
        handshake.run_notice = None
        handshake.is_member = False
        link.state = LinkState.GREETING
        link.since = turn.now  # It has the usual time to become active.
        self.on_hello(link, hello, turn)

    def on_member(self, link: Link, turn: Turn) -> None:
        """Send the model's traits to a peer that has turned out to be a member."""
        if self._traits:
            turn.send(link.peer, ModelTraits(self._traits))
        self._compare_traits(link, turn)

    def on_traits(self, link: Link, message: ModelTraits, turn: Turn) -> None:
        """Compare the first traits on a link, as soon as the peer is known to be a member."""
        if link.handshake.traits is None:
            link.handshake.traits = message.traits
            self._compare_traits(link, turn)

    def on_other_version(self, link: Link, version: int, turn: Turn) -> None:
        """Begin to refuse a peer. Both sides send their names, so that each can say whom."""
        link.handshake.other_version = version
        self._membership.give_up(link.peer, turn.now, refused=True)
        text = _NAME_PREFIX + self._settings.run_notice.member
        turn.send(link.peer, Bye(CloseReason.OTHER_VERSION, text))

    def on_bye(self, link: Link, bye: Bye, turn: Turn) -> None:
        """Close the link, and report it if the peer has refused this node."""
        if link.handshake.other_schema:
            outline = bye.text if bye.reason is CloseReason.OTHER_SCHEMA else ""
            self.refuse(link, CloseReason.OTHER_SCHEMA, self._explain_schema(link, outline), turn)
            return
        if link.handshake.other_version is not None:
            self.refuse(link, CloseReason.OTHER_VERSION, _explain_version(link, bye.text), turn)
            return
        self._membership.on_bye(link, bye, turn)
        is_refusal = bye.reason in REFUSALS or bye.reason is CloseReason.FAULT
        if is_refusal and not link.handshake.refusal_reported:
            # The wire format has no separate code for a ban, only this fixed text.
            kind = ReportKind.BANNED if bye.text == BANNED_TEXT else ReportKind.REFUSED
            text = f"it has refused this node: {quote(bye.text)}"
            mismatch = Mismatch(text, _HINTS_BY_FAREWELL.get(bye.text, ()))
            self._report_refusal(link, mismatch, turn, kind=kind)
        turn.add(Hangup(link.peer, f"the peer closed the link: {bye.text}"))

    def on_down(self, link: Link, turn: Turn) -> None:
        """Report a mismatch if the link closed before the peer's outline or name arrived."""
        if link.handshake.other_version is not None:
            self._report_refusal(link, _explain_version(link), turn)
        if link.handshake.other_schema:
            self._report_refusal(link, self._explain_schema(link), turn)

    def refuse(
        self,
        link: Link,
        reason: CloseReason,
        mismatch: Mismatch,
        turn: Turn,
        *,
        peer_message: str = "",
    ) -> None:
        """Refuse a peer. `mismatch` is reported locally; `peer_message` overrides `REFUSALS`."""
        self._report_refusal(link, mismatch, turn)
        self._membership.give_up(link.peer, turn.now, refused=True)
        self._membership.close(link, reason, peer_message or REFUSALS[reason], turn)

    def _is_visitor(self, hello: Hello) -> bool:
        return self._settings.is_choosing or hello.run != self._settings.run

    def _compare_traits(self, link: Link, turn: Turn) -> None:
        if not (link.handshake.is_member and link.handshake.traits):
            return
        text = describe_differences(self._settings.traits, link.handshake.traits)
        link.handshake.traits = ()
        kind = ReportKind.OTHER_FUNCTION if text else ReportKind.SAME_FUNCTION
        turn.report(kind, link.peer, text)

    def _refuse_schema(self, link: Link, remote_schema: bytes, turn: Turn) -> None:
        if encodings := different_encodings(self._settings.schema, remote_schema):
            local, remote = encodings
            text = f"encoding of models is '{remote}', ours is '{local}'"
            mismatch = Mismatch(f"its {text}", ("set the same `encoding` on both nodes",))
            self.refuse(link, CloseReason.OTHER_SCHEMA, mismatch, turn, peer_message=f"your {text}")
            return
        # Both sides send their outlines, so that each can name the difference.
        link.handshake.other_schema = remote_schema
        self._membership.give_up(link.peer, turn.now, refused=True)
        outline = outline_text(self._settings.outline, TEXT_BYTES_MAX)
        turn.send(link.peer, Bye(CloseReason.OTHER_SCHEMA, outline))

    def _explain_schema(self, link: Link, remote_outline: str = "") -> Mismatch:
        """Describe the pending schema mismatch, and clear it."""
        remote = link.handshake.other_schema.hex()[:8]
        local = self._settings.schema.hex()[:8]
        link.handshake.other_schema = b""
        unexplained = Mismatch(f"its schema is {remote}, ours is {local}")
        text, hints = difference(self._settings.outline, remote_outline) or unexplained
        return Mismatch(f"the models differ: {text}", hints)

    def _report_refusal(
        self, link: Link, mismatch: Mismatch, turn: Turn, *, kind: ReportKind = ReportKind.REFUSED
    ) -> None:
        link.handshake.refusal_reported = True
        hints = mismatch.hints or _DEFAULT_HINTS
        turn.add(Report(kind, link.peer, mismatch.text, hints=hints, peer_name=link.handshake.name))
