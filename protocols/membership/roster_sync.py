"""Keeps the roster of one node: signs admissions and bans, and spreads all of them.

A new record is passed on at once over every open link. Two nodes that meet compare their records,
so a member that was away learns it, too. Owns these messages, and a user's exceptions that hold on
this node only (`allow`). Membership follows from the records (`roster`). Must never send a ban,
which has the swarm's next key, to a node that is no member.

Idea: rumours with anti-entropy behind (Demers et al. 1987).
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from functools import partial

from p2pnode.protocols.api.effects import StoreRecord
from p2pnode.protocols.api.links import Link, LinkState
from p2pnode.protocols.api.token_buckets import TokenBuckets
from p2pnode.protocols.api.turn import Turn
from p2pnode.protocols.membership.record_exchange import RecordExchange
from p2pnode.protocols.membership.roster import Roster, Told
from p2pnode.protocols.wire.identity import Identity, PeerId
from p2pnode.protocols.wire.limits import Limits, remember
from p2pnode.protocols.wire.members import KINDS, MEMBERSHIP_DECODERS, Admission, Invite, short_hash
from p2pnode.protocols.wire.messages import (
    MARK_BYTES,
    RecordKind,
    Records,
    RecordVersionVector,
    SignedRecord,
)

# Records that cost their sender as much as a frame: a new member gets a thousand at once (guess).
PER_FRAME = 4
# new records of one signer that are passed on at once; others when nodes meet (guess)
TOLD_PER_S = 2.0
TOLD_BURST = 64.0
SHUT_OUT = "it is banned from this swarm"  # all that a banned member is told
UNINVITED = (
    "your invitation has let in as many as it may, or its maker is no member any more; ask for a "
    "new one"
)


class RosterSync:
    """Admission to this node. `barred`: banned members, except those that a user allowed here."""

    def __init__(
        self, identity: Identity, roster: Roster, limits: Limits, links: Mapping[PeerId, Link]
    ) -> None:
        """`links`: the core's table, to be read only."""
        self._identity = identity
        self._limits = limits
        self._links = links
        self.roster = roster
        self.barred = set[PeerId]()
        self._allowed: dict[PeerId, None] = {}
        self._pace = TokenBuckets[PeerId](TOLD_PER_S, TOLD_BURST, limits.roster_max)
        self._exchanges = {
            kind: RecordExchange(kind, MARK_BYTES, partial(roster.held, kind))
            for kind in MEMBERSHIP_DECODERS
        }
        self._bar()

    def _bar(self) -> None:
        self.barred.clear()
        self.barred.update(self.roster.banned.keys() - self._allowed.keys())

    def is_welcome(self, peer: PeerId) -> bool:
        """Return True if a link with `peer` may last: it is a member, or a user allowed it here."""
        return peer in self.roster or peer in self._allowed

    # --- user decisions ---------------------------------------------------------------------------

    def allow(self, peer: PeerId) -> None:
        """Let `peer` talk to this node in spite of a ban.

        Its entries and models still don't count.
        """
        remember(self._allowed, peer, None, self._limits.bans_max)
        self._bar()

    def admit(self, member: PeerId, invite: Invite, ticket: bytes, at: float, turn: Turn) -> None:
        """Let in `member`, which has proved with `ticket` that it has this invitation, at Unix
        second `at`.
        """
        if (
            record := self.roster.admission(self._identity, member, invite, ticket, at)
        ) is not None:
            self._take(RecordKind.ADMISSION, [record], None, turn)

    def ban(self, members: Sequence[PeerId], secret: bytes, turn: Turn) -> None:
        """Ban `members` from the swarm. `secret`: the swarm's next key."""
        for member in members:
            self._allowed.pop(member, None)
        self._take(RecordKind.BAN, self.roster.ban(self._identity, members, secret), None, turn)
        self._bar()

    def renew(self, invitation: str, without: Sequence[PeerId], at: float, turn: Turn) -> None:
        """Invite all members but `without` into the swarm that this node has created again."""
        self._take(
            RecordKind.RENEWAL,
            [self.roster.renewal(self._identity, invitation, without, at)],
            None,
            turn,
        )

    # --- messages ---------------------------------------------------------------------------------

    def opened(self, link: Link, turn: Turn) -> None:
        """Tell a peer the marks of all records here, unless there are none."""
        for kind, exchange in self._exchanges.items():
            if self.roster.held(kind, link.peer):
                exchange.ask(link.peer, turn)

    def on_marks(self, link: Link, message: RecordVersionVector, turn: Turn) -> None:
        """Answer a peer that tells the marks of its records."""
        if message.kind in self._exchanges and self._is_first(link, message.kind):
            self._exchanges[message.kind].answer(link.peer, message.marks, turn)

    def on_records(self, link: Link, message: Records, turn: Turn) -> None:
        """Take a peer's records, and send those it asks for.

        Raise RemoteError for a false one; those before it count.
        """
        if message.kind not in self._exchanges:
            return
        if message.wanted and self._is_first(link, message.kind):
            self._exchanges[message.kind].send_wanted(link.peer, message.wanted, turn)
        for _ in message.records[PER_FRAME::PER_FRAME]:
            link.charge(turn.now, self._limits)
        self._take(message.kind, message.records, link, turn)

    def _is_first(self, link: Link, kind: RecordKind) -> bool:
        """Return True if this link asks for the first time.

        Each link gets up to 250 kB once, which is all that it lacks.
        """
        is_first = kind not in link.handshake.synced_kinds
        if is_first:
            link.handshake.synced_kinds += (kind,)
        return is_first

    def _take(
        self, kind: RecordKind, records: Iterable[SignedRecord], source: Link | None, turn: Turn
    ) -> None:
        fresh, fault = self.roster.add(kind, records)
        if fresh:
            self._bar()
            for record, said in fresh:
                turn.add(StoreRecord(KINDS[type(said)], record, said, by_us=source is None))
            told = [one for one in fresh if self._pace.take(one[1].by, turn.now)]
            for link in self._links.values():
                if told and link is not source and link.state is LinkState.OPEN:
                    self._tell(link.peer, told, turn)
            self._tell_newcomers(
                [said.member for _, said in fresh if isinstance(said, Admission)], turn
            )
        if fault is not None:
            raise fault

    def _tell(self, peer: PeerId, told: Sequence[Told], turn: Turn) -> None:
        marks = [short_hash(record.body) for record, _ in told]
        for kind in {KINDS[type(said)]: None for _, said in told}:
            held = self.roster.held(kind, peer)
            self._exchanges[kind].send(peer, [held[mark] for mark in marks if mark in held], turn)

    def _tell_newcomers(self, newcomers: Iterable[PeerId], turn: Turn) -> None:
        """Send bans and renewals to new members whose links were open before their admission."""
        for peer in newcomers:
            link = self._links.get(peer)
            if link is not None and link.state is LinkState.OPEN:
                for kind in (RecordKind.BAN, RecordKind.RENEWAL):
                    self._exchanges[kind].send(peer, self.roster.held(kind, peer).values(), turn)
