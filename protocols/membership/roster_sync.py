"""Spread a swarm's admissions and bans among its members.

A new record is pushed at once over every open link. In addition, two nodes reconcile their records
when they connect, so that a member that was offline catches up (Demers et al. 1987). A ban
contains the swarm's next key, and is never sent to a non-member.
"""

from collections.abc import Iterable, Mapping, Sequence
from functools import partial

from p2pnode.protocols.api.effects import StoreRecord
from p2pnode.protocols.api.links import Link, LinkState
from p2pnode.protocols.api.token_buckets import TokenBuckets
from p2pnode.protocols.api.turn import Turn
from p2pnode.protocols.membership.record_exchange import RecordExchange
from p2pnode.protocols.membership.roster import ParsedRecord, Roster
from p2pnode.protocols.wire.identity import Identity, PeerId
from p2pnode.protocols.wire.limits import Limits
from p2pnode.protocols.wire.members import MEMBERSHIP_DECODERS, Admission, Invite, short_hash
from p2pnode.protocols.wire.messages import (
    RECORD_TAG_BYTES,
    RecordKind,
    Records,
    RecordVersionVector,
    SignedRecord,
)

# This many records count as one frame, since a new member receives a thousand at once.
RECORDS_PER_CHARGE = 4
# Rate at which one signer's new records are pushed. The rest spread when nodes connect.
PUSHES_PER_S = 2.0
PUSH_BURST = 64.0
BANNED_TEXT = "it is banned from this swarm"  # A banned member learns nothing else.
REMOVED_TEXT = "a ban has revoked your invitation before the creator knew you"
UNINVITED_TEXT = "your invitation is used up, or the swarm is full"


class RosterSync:
    """Keeps a `Roster` in sync with peers. `links` is the core's live table, and is only read.

    Attributes:
        barred: The banned peers, as a set that is updated in place.
    """

    def __init__(
        self, identity: Identity, roster: Roster, limits: Limits, links: Mapping[PeerId, Link]
    ) -> None:
        self._identity = identity
        self._limits = limits
        self._links = links
        self.roster = roster
        self.barred = set(roster.banned)
        self._push_limit = TokenBuckets[PeerId](PUSHES_PER_S, PUSH_BURST, limits.roster_max)
        self._exchanges = {
            kind: RecordExchange(kind, RECORD_TAG_BYTES, partial(roster.records_for, kind))
            for kind in MEMBERSHIP_DECODERS
        }

    # User decisions

    def admit(self, member: PeerId, invite: Invite, ticket: bytes, at: float, turn: Turn) -> None:
        """Admit a peer whose `ticket` proves that it holds the invitation. `at` is Unix time."""
        record = self.roster.admission(self._identity, member, invite, ticket, at)
        if record is not None:
            self._add(RecordKind.ADMISSION, [record], None, turn)

    def ban(self, member: PeerId, secret: bytes, turn: Turn) -> None:
        """Ban a peer, as the swarm's creator. `secret` is the swarm's next key."""
        self._add(RecordKind.BAN, [self.roster.ban(self._identity, member, secret)], None, turn)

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
            self.barred.clear()
            self.barred.update(self.roster.banned)
            for record, content in added:
                turn.add(StoreRecord(content.KIND, record, content))
            self._broadcast(added, source, turn)
            newcomers = [content.member for _, content in added if isinstance(content, Admission)]
            self._catch_up(newcomers, turn)
        if error is not None:
            raise error

    def _broadcast(self, added: Sequence[ParsedRecord], source: Link | None, turn: Turn) -> None:
        ids_by_kind: dict[RecordKind, list[bytes]] = {}
        for record, content in added:
            if self._push_limit.take(content.by, turn.now):
                ids_by_kind.setdefault(content.KIND, []).append(short_hash(record.body))
        for link in self._links.values():
            if link is source or link.state is not LinkState.OPEN:
                continue
            for kind, ids in ids_by_kind.items():
                visible = self.roster.records_for(kind, link.peer)
                records = [visible[record_id] for record_id in ids if record_id in visible]
                self._exchanges[kind].send(link.peer, records, turn)

    def _catch_up(self, newcomers: Iterable[PeerId], turn: Turn) -> None:
        """Send the bans to new members whose links were open before their admission."""
        for peer in newcomers:
            link = self._links.get(peer)
            if link is not None and link.state is LinkState.OPEN:
                bans = self.roster.records_for(RecordKind.BAN, peer)
                self._exchanges[RecordKind.BAN].send(peer, bans.values(), turn)
