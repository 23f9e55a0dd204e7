"""Spread a swarm's admissions, bans and check-ins among its members.

A new record is pushed at once over every open link. In addition, two nodes reconcile their records
when they connect, so that a member that was offline catches up (Demers et al. 1987). A ban
contains the swarm's next key, and is never sent to a non-member.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from functools import partial

from p2pnode.protocols.api.effects import StoreRecord
from p2pnode.protocols.api.events import BanPeers
from p2pnode.protocols.api.links import Link, LinkState
from p2pnode.protocols.api.token_buckets import TokenBuckets
from p2pnode.protocols.api.turn import Turn
from p2pnode.protocols.membership.record_exchange import RecordExchange
from p2pnode.protocols.membership.roster import ParsedRecord, Roster
from p2pnode.protocols.wire.identity import Identity, PeerId
from p2pnode.protocols.wire.limits import Limits, remember
from p2pnode.protocols.wire.members import KINDS, MEMBERSHIP_DECODERS, Admission, Invite, short_hash
from p2pnode.protocols.wire.messages import (
    RECORD_TAG_BYTES,
    RecordKind,
    Records,
    RecordVersionVector,
    SignedRecord,
)

# This many records count as one frame, since a new member receives a thousand at once. Not tuned.
RECORDS_PER_CHARGE = 4
# Rate at which one signer's new records are pushed. The rest spread when nodes connect. Not tuned.
PUSHES_PER_S = 2.0
PUSH_BURST = 64.0
BANNED_TEXT = "it is banned from this swarm"  # A banned member learns nothing else.
REMOVED_TEXT = "your inviter was banned, or the swarm is full; ask for a new invitation"
UNINVITED_TEXT = (
    "your invitation is used up, or its inviter is no longer a member; ask for a new invitation"
)


class RosterSync:
    """Keeps a `Roster` in sync with peers. `links` is the core's live table, and is only read.

    Attributes:
        barred: Banned members, except those that the user has allowed on this node.
    """

    def __init__(
        self, identity: Identity, roster: Roster, limits: Limits, links: Mapping[PeerId, Link]
    ) -> None:
        self._identity = identity
        self._limits = limits
        self._links = links
        self.roster = roster
        self.barred = set[PeerId]()
        self._allowed: dict[PeerId, None] = {}
        self._push_limit = TokenBuckets[PeerId](PUSHES_PER_S, PUSH_BURST, limits.roster_max)
        self._exchanges = {
            kind: RecordExchange(kind, RECORD_TAG_BYTES, partial(roster.records_for, kind))
            for kind in MEMBERSHIP_DECODERS
        }
        self._update_barred()

    def _update_barred(self) -> None:
        self.barred.clear()
        self.barred.update(self.roster.banned.keys() - self._allowed.keys())

    def is_welcome(self, peer: PeerId) -> bool:
        """Return True if `peer` is a member, or the user has allowed it on this node."""
        return peer in self.roster or (peer in self._allowed and peer not in self.roster.removed)

    # User decisions

    def allow(self, peer: PeerId) -> None:
        """Let `peer` connect despite a ban. Its entries and models still don't count."""
        remember(self._allowed, peer, None, self._limits.bans_max)
        self._update_barred()

    def admit(self, member: PeerId, invite: Invite, ticket: bytes, at: float, turn: Turn) -> None:
        """Admit a peer whose `ticket` proves that it holds the invitation. `at` is Unix time."""
        record = self.roster.admission(self._identity, member, invite, ticket, at)
        if record is not None:
            self._add(RecordKind.ADMISSION, [record], None, turn)

    def ban(self, request: BanPeers, turn: Turn) -> None:
        """Ban members from the swarm, and remove their subtrees."""
        for member in request.peers:
            self._allowed.pop(member, None)
        records = self.roster.ban(
            self._identity, request.peers, request.secret, kept=request.kept, at=request.at
        )
        self._add(RecordKind.BAN, records, None, turn)
        self._update_barred()

    def check_in(self, at: float, turn: Turn) -> None:
        """Keep this node's seat, by signing a check-in if one is due at Unix time `at`."""
        if (record := self.roster.check_in(self._identity, at)) is not None:
            self._add(RecordKind.CHECK_IN, [record], None, turn)

    # Messages

    def on_link_open(self, link: Link, turn: Turn) -> None:
        """Start to reconcile each kind of record of which the peer may see any."""
        for kind, exchange in self._exchanges.items():
            if self.roster.records_for(kind, link.peer):
                exchange.start(link.peer, turn)

    def on_version_vector(self, link: Link, message: RecordVersionVector, turn: Turn) -> None:
        if message.kind in self._exchanges and self._is_first_request(link, message.kind):
            self._exchanges[message.kind].answer(link.peer, message.versions, turn)

    def on_records(self, link: Link, message: Records, turn: Turn) -> None:
        """Add a peer's records, and send those that it requests.

        Raises:
            RemoteError: A record is invalid. The records before it are kept.
        """
        if message.kind not in self._exchanges:
            return
        if message.wanted and self._is_first_request(link, message.kind):
            self._exchanges[message.kind].send_wanted(link.peer, message.wanted, turn)
        for _ in message.records[RECORDS_PER_CHARGE::RECORDS_PER_CHARGE]:
            link.charge(turn.now, self._limits)
        self._add(message.kind, message.records, link, turn)

    def _is_first_request(self, link: Link, kind: RecordKind) -> bool:
        """Allow one request per link and kind: the answer is complete, and takes up to 250 kB."""
        is_first = kind not in link.handshake.synced_kinds
        if is_first:
            link.handshake.synced_kinds += (kind,)
        return is_first

    def _add(
        self, kind: RecordKind, records: Iterable[SignedRecord], source: Link | None, turn: Turn
    ) -> None:
        """Add records from a peer, or from this node if `source` is None, and pass them on."""
        added, error = self.roster.add(kind, records)
        if added:
            self._update_barred()
            for record, content in added:
                turn.add(StoreRecord(KINDS[type(content)], record, content, by_us=source is None))
            self._broadcast(added, source, turn)
            newcomers = [content.member for _, content in added if isinstance(content, Admission)]
            self._catch_up(newcomers, turn)
        if error is not None:
            raise error

    def _broadcast(self, added: Sequence[ParsedRecord], source: Link | None, turn: Turn) -> None:
        ids_by_kind: dict[RecordKind, list[bytes]] = {}
        for record, content in added:
            if self._push_limit.take(content.by, turn.now):
                ids_by_kind.setdefault(KINDS[type(content)], []).append(short_hash(record.body))
        for link in self._links.values():
            if link is source or link.state is not LinkState.OPEN:
                continue
            for kind, ids in ids_by_kind.items():
                visible = self.roster.records_for(kind, link.peer)
                records = [visible[record_id] for record_id in ids if record_id in visible]
                self._exchanges[kind].send(link.peer, records, turn)

    def _catch_up(self, newcomers: Iterable[PeerId], turn: Turn) -> None:
        """Send bans and check-ins to new members whose links were open before their admission."""
        for peer in newcomers:
            link = self._links.get(peer)
            if link is not None and link.state is LinkState.OPEN:
                for kind in (RecordKind.BAN, RecordKind.CHECK_IN):
                    records = self.roster.records_for(kind, peer)
                    self._exchanges[kind].send(peer, records.values(), turn)
