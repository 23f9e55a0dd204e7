"""The signed records from which a swarm's membership is derived.

The *creator's* key is bound into the swarm's id. Every other member joined with an invitation from
a member, and the first member that let it in signed an admission. Bans are records too. `ranking`
decides which records are valid, so nodes with the same records agree on the members.

A ban contains the swarm's next key, so it is shown only to members.

The roster has `roster_max` seats, which `seats` shares out. The records of retired and removed
identities are not exchanged. Some are kept as spares, because a later record can make them valid.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterable, Mapping, Sequence
from contextlib import suppress
from typing import TypeVar

from p2pnode.protocols.errors import RemoteError
from p2pnode.protocols.membership.ranking import Bans, Ranking, decide
from p2pnode.protocols.membership.record_exchange import VersionedRecord
from p2pnode.protocols.membership.seats import InvitationTree
from p2pnode.protocols.wire.fields import malformed
from p2pnode.protocols.wire.identity import (
    KEY_BYTES,
    Identity,
    PeerId,
    Verify,
    verify,
)
from p2pnode.protocols.wire.limits import LAPTOP, Limits
from p2pnode.protocols.wire.members import (
    KEPT_MAX,
    MEMBERSHIP_DECODERS,
    SECRET_BYTES_MAX,
    SKEW_S_MAX,
    Admission,
    Ban,
    CheckIn,
    Invite,
    MembershipRecord,
    check_invite,
    check_ticket,
    short_hash,
    swarm_id_of,
)
from p2pnode.protocols.wire.messages import RecordKind, SignedRecord
from p2pnode.protocols.wire.signatures import check_record, sign_record

EARLY_MAX = 64  # Records to keep whose signer is not known yet. Not tuned.
CHECK_IN_S = 7 * 86_400  # Interval between a member's check-ins; see `seats.DORMANT_S`.
ParsedRecord = tuple[SignedRecord, MembershipRecord]
T = TypeVar("T", Admission, Ban, CheckIn)
Table = dict[bytes, tuple[SignedRecord, T]]  # By record id: the short hash of the body.


class Roster:
    """The members of one swarm.

    Args:
        swarm_id: Empty for an open swarm, which has no records and counts every node as a member.
        records: Saved records.
        limits: Bounds on the number of records.
        verify: Checks signatures.

    Attributes:
        members: Each member's admission, in order of rank. It is replaced rather than modified, so
            other threads may read it.
        banned: The valid bans, by banned member. Other threads may read this too.
        removed: The members that are out because a sponsor was banned, with those bans.
        parents: The sponsor to which each member is charged. The creator has none.
        dormant: The members that have been inactive for long. They retire first.
        changes: Incremented whenever `members`, `banned` or `removed` changes.
    """

    def __init__(
        self,
        swarm_id: bytes = b"",
        records: Iterable[tuple[RecordKind, SignedRecord]] = (),
        limits: Limits = LAPTOP,
        verify: Verify = verify,
    ) -> None:
        self.swarm_id = swarm_id
        self._limits = limits
        self._verify = verify
        self._admissions: Table[Admission] = {}
        self._bans: Table[Ban] = {}
        self._check_ins: Table[CheckIn] = {}  # The latest of each member.
        self._early: dict[bytes, ParsedRecord] = {}  # Their signers are not known yet.
        self._invites: set[Invite] = set()  # Their signatures are verified.
        self._ranking = Ranking({}, {}, {})
        self._seated: Mapping[PeerId, bytes] = {}  # The id of each seated member's admission.
        # The ranks of all admitted members, disregarding bans.
        self._ranks: Mapping[PeerId, int] = {}
        self.members: Mapping[PeerId, Admission] = {}
        self.banned: Mapping[PeerId, Sequence[Ban]] = {}
        self.removed: Mapping[PeerId, Sequence[Ban]] = {}
        self.parents: Mapping[PeerId, PeerId] = {}
        self.dormant: Collection[PeerId] = ()
        self.changes = 0
        for kind, record in records:
            with suppress(RemoteError):  # Peers will resend a record that was damaged on disk.
                self._add_pending(kind, record)
        self._decide()

    @property
    def is_open(self) -> bool:
        """True if every node is a member."""
        return not self.swarm_id

    def __contains__(self, peer: object) -> bool:
        return self.is_open or peer in self.members

    def is_expelled(self, peer: PeerId) -> bool:
        """Return True if `peer` was banned, or removed by the ban of a sponsor."""
        return peer in self.banned or peer in self.removed

    def records_for(self, kind: RecordKind, peer: PeerId) -> dict[bytes, VersionedRecord]:
        """Return the records of this kind that `peer` may see, by id."""
        if peer in self.banned or (kind is RecordKind.BAN and peer not in self.members):
            return {}  # A non-member may be a banned member with a new identity.
        return {key: VersionedRecord(record) for key, (record, _) in self._exchanged(kind).items()}

    def _exchanged(self, kind: RecordKind) -> Mapping[bytes, ParsedRecord]:
        if kind is RecordKind.BAN:
            return self._bans
        if kind is RecordKind.CHECK_IN:
            return {
                key: item for key, item in self._check_ins.items() if item[1].by in self._seated
            }
        return {key: self._admissions[key] for key in self._seated.values()}

    def may_appeal(self, peer: PeerId) -> bool:
        """Return True if only junior members expelled `peer`, so that its own bans would win."""
        bans = [*self.banned.get(peer, ()), *self.removed.get(peer, ())]
        ranks = self._ranks
        return bool(bans) and peer in ranks and all(ranks.get(b.by, 0) > ranks[peer] for b in bans)

    def subtree(self, peer: PeerId, kept: Collection[PeerId] = ()) -> list[PeerId]:
        """Return the members that a ban of `peer` would remove if it keeps `kept`."""
        out = {peer: None}
        for member, admission in self._ranking.admissions.items():
            if member not in kept and not out.keys().isdisjoint(admission.sponsors):
                out[member] = None
        return [member for member in out if member != peer and member in self.members]

    def branch_of(self, peer: PeerId, viewer: PeerId) -> PeerId:
        """Return the member that `peer` came through, as `viewer` sees it. That may be `peer`.

        It is the highest ancestor of `peer` that is neither `viewer` nor one of its ancestors. So
        all identities that one member has fabricated share a branch.
        """
        trusted = {viewer}
        while viewer in self.parents:
            viewer = self.parents[viewer]
            trusted.add(viewer)
        while peer in self.parents and self.parents[peer] not in trusted:
            peer = self.parents[peer]
        return peer

    def has_room(self, invite: Invite) -> bool:
        """Return True if the invitation can admit another identity. This is thread-safe."""
        return self._ranking.has_room(invite)

    def has_seat_below(self, sponsor: PeerId, at: float) -> bool:
        """Return True if an identity that `sponsor` admits at Unix time `at` would get a seat."""
        if len(self._seated) < self._limits.roster_max:
            return True
        newcomer = PeerId(bytes(KEY_BYTES))
        admission = Admission(newcomer, Invite(sponsor, b"", 1, 0, b""), sponsor, int(at), b"")
        admissions = _contents(self._admissions) | {b"": admission}
        latest = {check_in.by: check_in for _, check_in in self._check_ins.values()}
        ranking, banned = decide(admissions, _contents(self._bans), latest)
        return newcomer in InvitationTree(ranking, banned, latest).seat(self._limits.roster_max)

    # Records of all members

    def add(
        self, kind: RecordKind, records: Iterable[SignedRecord]
    ) -> tuple[list[ParsedRecord], RemoteError | None]:
        """Add records, stopping at the first invalid one.

        Returns:
            The records that have become valid, and the error for the invalid one, if any.
        """
        before = self._valid_records
        fault = None
        early = set(self._early)
        try:
            for record in records:
                record_id = short_hash(record.body)
                tables = (self._admissions, self._bans, self._check_ins, self._early)
                if not any(record_id in table for table in tables):
                    self._add_pending(kind, record)
        except RemoteError as error:
            fault = error
        if self._early.keys() <= early:
            return [], fault
        self._decide()
        return [
            item for record_id, item in self._valid_records.items() if record_id not in before
        ], fault

    @property
    def _valid_records(self) -> dict[bytes, ParsedRecord]:
        """The records that members exchange, by id."""
        return {
            key: item for kind in MEMBERSHIP_DECODERS for key, item in self._exchanged(kind).items()
        }

    @property
    def signatures(self) -> frozenset[bytes]:
        """The signatures of all records that are worth storing."""
        records = (*self._admissions.values(), *self._bans.values(), *self._check_ins.values())
        return frozenset(record.signature for record, _ in records)

    def _add_pending(self, kind: RecordKind, record: SignedRecord) -> None:
        content: MembershipRecord = MEMBERSHIP_DECODERS[kind].unpack(record.body, self._limits)
        check_record(record, content.by, kind, self.swarm_id, self._verify)
        if isinstance(content, Admission):
            self._check_admission(content)
        self._early[short_hash(record.body)] = record, content

    def _check_admission(self, admission: Admission) -> None:
        """Raise `RemoteError` unless an honest member could have signed this admission."""
        if admission.is_creator:
            if swarm_id_of(admission.by, admission.invite.key) != self.swarm_id:
                raise malformed("admission record of another swarm's creator")
            return
        if admission.at > admission.invite.expires + SKEW_S_MAX:
            raise malformed("admission by an invitation that had expired")
        if admission.invite not in self._invites:
            check_invite(admission.invite, self.swarm_id, self._verify)
            self._invites.add(admission.invite)
        check_ticket(
            admission.ticket,
            admission.member,
            admission.by,
            admission.invite,
            self.swarm_id,
            self._verify,
        )

    def _decide(self) -> None:
        """Process the pending records, and recompute the members."""
        pending = self._early
        admissions = _select(pending, Admission)
        has_creator = any(admission.is_creator for _, admission in admissions.values())
        if has_creator or any(content.by in self._ranks for _, content in pending.values()):
            self._recompute(
                self._admissions | admissions,
                _without_repeats(self._bans | _select(pending, Ban)),
                _latest(self._check_ins | _select(pending, CheckIn)),
            )
        while len(self._early) > EARLY_MAX:
            del self._early[next(iter(self._early))]

    def _recompute(
        self, admissions: Table[Admission], bans: Table[Ban], check_ins: Table[CheckIn]
    ) -> None:
        """Derive the members from these records, and drop the records that exceed the limits."""
        latest = {check_in.by: check_in for _, check_in in check_ins.values()}
        known = Ranking(_contents(admissions), {}, latest)
        records: dict[bytes, ParsedRecord] = {**admissions, **bans, **check_ins}
        self._ranks = {peer: rank for rank, peer in enumerate(known.admissions)}
        self._early = {key: item for key, item in records.items() if item[1].by not in known}
        admissions = {key: item for key, item in admissions.items() if key not in self._early}
        self._bans = {key: item for key, item in bans.items() if key not in self._early}

        ranking, banned, tree = self._seat(_contents(admissions), latest)
        self._seated = {
            peer: key for peer, key in ranking.record_ids.items() if peer in tree.needed
        }
        valid = {key: admissions[key] for key in self._seated.values()}
        # Without its ban, which is dropped some day, a banned member's spare would readmit it.
        spares = {
            key: item
            for key, item in admissions.items()
            if key not in valid and item[1].member not in banned
        }
        self._admissions = _newest_of_each_signer(spares, self._limits.roster_max) | valid
        admitted = {admission.member for _, admission in self._admissions.values()}
        self._check_ins = {key: item for key, item in check_ins.items() if item[1].by in admitted}
        self._invites = {admission.invite for _, admission in self._admissions.values()}
        self._ranking = ranking
        self.parents = ranking.parents
        self.dormant = tree.dormant

        members = {
            peer: admission
            for peer, admission in ranking.admissions.items()
            if peer not in banned and peer not in ranking.removed
        }
        if (members, banned, ranking.removed) != (self.members, self.banned, self.removed):
            self.removed = ranking.removed
            self.banned = banned
            self.members = members
            self.changes += 1

    def _seat(
        self, admissions: Mapping[bytes, Admission], check_ins: Mapping[PeerId, CheckIn]
    ) -> tuple[Ranking, Bans, InvitationTree]:
        """Apply the rules, and leave out admissions and bans until the rest fit."""
        while True:
            ranking, banned = decide(admissions, _contents(self._bans), check_ins)
            tree = InvitationTree(ranking, banned, check_ins)
            retired = tree.needed - tree.seat(self._limits.roster_max)
            if retired:
                admissions = {
                    key: one for key, one in admissions.items() if one.member not in retired
                }
            elif len(self._bans) > self._limits.bans_max:
                self._bans = self._most_useful(ranking, banned, tree)
            else:
                return ranking, banned, tree

    def _most_useful(self, ranking: Ranking, banned: Bans, tree: InvitationTree) -> Table[Ban]:
        """Select `bans_max` bans, preferring valid bans of peers that have a seat."""
        valid = {ban for peer, peer_bans in banned.items() if peer in ranking for ban in peer_bans}
        useful = {key: item for key, item in self._bans.items() if item[1] in valid}
        others = {key: item for key, item in self._bans.items() if key not in useful}
        kept = _fair_share(useful, tree, self._limits.bans_max)
        return kept | _fair_share(others, tree, self._limits.bans_max - len(kept))

    # Own records

    def admission(
        self, identity: Identity, member: PeerId, invite: Invite, ticket: bytes, at: float
    ) -> SignedRecord | None:
        """Sign an admission at Unix time `at`.

        Returns:
            None if the peer is already a member or banned, or if the invitation is no longer valid.
        """
        if (
            member in self.members
            or member in self.banned
            or not {identity.peer, invite.by} <= self.members.keys()
            or not self.has_room(invite)
            or int(at) > invite.expires + SKEW_S_MAX
        ):
            return None
        admission = Admission(member, invite, identity.peer, int(at), ticket)
        return sign_record(identity, RecordKind.ADMISSION, self.swarm_id, admission)

    def ban(
        self,
        identity: Identity,
        members: Sequence[PeerId],
        secret: bytes,
        *,
        kept: Sequence[PeerId] = (),
        at: float = 0.0,
    ) -> list[SignedRecord]:
        """Sign a ban for each of `members`, at Unix time `at`.

        Args:
            identity: The signer, who always stays.
            members: The peers to ban.
            secret: The swarm's next key.
            kept: The members of their subtrees that stay, with their own subtrees.
            at: Unix time.
        """
        assert len(secret) <= SECRET_BYTES_MAX, "the key is too long"
        records = []
        for member in members:
            subtree = set(self.subtree(member))
            listed = [peer for peer in dict.fromkeys((identity.peer, *kept)) if peer in subtree]
            ban = Ban(
                member=member,
                by=identity.peer,
                secret=secret,
                kept=b"".join(short_hash(peer) for peer in listed[:KEPT_MAX]),
                at=int(at),
            )
            records.append(sign_record(identity, RecordKind.BAN, self.swarm_id, ban))
        return records

    def check_in(self, identity: Identity, at: float) -> SignedRecord | None:
        """Sign a check-in at Unix time `at`, or return None if none is due."""
        peer = identity.peer
        own = (key for key, (_, admission) in self._admissions.items() if admission.member == peer)
        admission = self._seated.get(peer) or next(own, None)
        if admission is None or self.is_expelled(peer):
            return None
        last = next((item for _, item in self._check_ins.values() if item.by == peer), None)
        if last is not None and last.admission == admission and at < last.at + CHECK_IN_S:
            return None
        check_in = CheckIn(peer, max(int(at), 0 if last is None else last.at + 1), admission)
        return sign_record(identity, RecordKind.CHECK_IN, self.swarm_id, check_in)


def _contents(records: Table[T]) -> dict[bytes, T]:
    return {key: content for key, (_, content) in records.items()}


def _latest(check_ins: Table[CheckIn]) -> Table[CheckIn]:
    """Keep each member's latest check-in."""
    by_time = sorted(check_ins, key=lambda key: (check_ins[key][1].at, key))
    latest = {check_ins[key][1].by: key for key in by_time}
    return {key: check_ins[key] for key in latest.values()}


def _select(records: Mapping[bytes, ParsedRecord], content_type: type[T]) -> Table[T]:
    return {
        key: (record, content)
        for key, (record, content) in records.items()
        if isinstance(content, content_type)
    }


def _without_repeats(bans: Table[Ban]) -> Table[Ban]:
    """Keep one ban per signer and banned member: the one with the lowest id."""
    lowest: dict[tuple[PeerId, PeerId], bytes] = {}
    for record_id in sorted(bans, reverse=True):
        _, ban = bans[record_id]
        lowest[ban.by, ban.member] = record_id
    return {record_id: bans[record_id] for record_id in lowest.values()}


def _fair_share(bans: Table[Ban], tree: InvitationTree, limit: int) -> Table[Ban]:
    """Select up to `limit` bans: the newest of each signer, and equally many of each branch."""
    shares = Counter(tree.share(Counter(ban.by for _, ban in bans.values()), limit))
    selected = {}
    for key in sorted(bans, key=lambda key: (-bans[key][1].at, key)):
        signer = bans[key][1].by
        if shares[signer]:
            shares[signer] -= 1
            selected[key] = bans[key]
    return selected


def _newest_of_each_signer(spares: Table[Admission], limit: int) -> Table[Admission]:
    """Select up to `limit` admissions, taking the last to arrive from each signer in turn."""
    counts: Counter[PeerId] = Counter()
    turns = {}
    for key, (_, admission) in reversed(spares.items()):
        turns[key] = counts[admission.by]
        counts[admission.by] += 1
    selected = set(sorted(turns, key=turns.__getitem__)[:limit])
    return {key: item for key, item in spares.items() if key in selected}
