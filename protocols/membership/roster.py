"""The signed records from which a swarm's membership is derived.

The *creator's* key is bound into the swarm's id. Every other member joined with an invitation from
a member, and the first member that let it in signed an admission. Bans are records too. `ranking`
decides which records are valid, so nodes with the same records agree on the members.

A ban states how many entries of each of the banned member's logs are valid. Its earlier
contributions stay, but it cannot add backdated ones. A ban also contains the swarm's next key, so
it is shown only to members.

Invalid records are kept too, because a later ban can make them valid. If there are too many, each
signer keeps an equal share, so that no member can evict the records of others.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from typing import TypeVar

from p2pnode.protocols.errors import RemoteError
from p2pnode.protocols.membership.ranking import Bans, Ranking, decide
from p2pnode.protocols.membership.record_exchange import VersionedRecord
from p2pnode.protocols.wire.fields import malformed
from p2pnode.protocols.wire.identity import (
    KEY_BYTES,
    Identity,
    LogId,
    PeerId,
    Verify,
    author_of,
    verify,
)
from p2pnode.protocols.wire.limits import LAPTOP, Limits
from p2pnode.protocols.wire.members import (
    END,
    ENDS_MAX,
    KEPT_MAX,
    MEMBERSHIP_DECODERS,
    SECRET_BYTES_MAX,
    SKEW_S_MAX,
    Admission,
    Ban,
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
ParsedRecord = tuple[SignedRecord, MembershipRecord]
T = TypeVar("T", Admission, Ban)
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
        changes: Incremented whenever `members` or `banned` changes.
        ends: Returns the length of each of an author's logs. The ledger sets this.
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
        self._early: dict[bytes, ParsedRecord] = {}  # Their signers are not known yet.
        self._invites: set[Invite] = set()  # Their signatures are verified.
        self._ranking = Ranking({}, {}, 0)
        self._known: frozenset[PeerId] = frozenset()  # Admitted, if bans are disregarded.
        self.members: Mapping[PeerId, Admission] = {}
        self.banned: Mapping[PeerId, Sequence[Ban]] = {}
        self.changes = 0
        self.ends: Callable[[PeerId], Mapping[LogId, int]] = lambda author: {}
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

    def end_of(self, log: LogId) -> int | None:
        """Return how many of a log's entries are valid, or None if all of them are."""
        author = author_of(log)
        if author in self:
            return None
        return min((ban.end_of(log) for ban in self.banned.get(author, ())), default=0)

    def records_for(self, kind: RecordKind, peer: PeerId) -> dict[bytes, VersionedRecord]:
        """Return the records of this kind that `peer` may see, by id."""
        if peer in self.banned or (kind is not RecordKind.ADMISSION and peer not in self.members):
            return {}  # A non-member may be a banned member with a new identity.
        if kind is RecordKind.BAN:
            return {
                record_id: VersionedRecord(record) for record_id, (record, _) in self._bans.items()
            }
        return {
            record_id: VersionedRecord(self._admissions[record_id][0])
            for record_id in self._ranking.admissions.values()
        }

    def may_appeal(self, peer: PeerId) -> bool:
        """Return True if only junior members banned `peer`, so that its own bans would win."""
        if not (bans := self.banned.get(peer)):
            return False
        ranks = {member: rank for rank, member in enumerate(self._ranking.admissions)}
        return peer in ranks and all(ranks.get(ban.by, 0) > ranks[peer] for ban in bans)

    def came_with(self, peer: PeerId) -> list[PeerId]:
        """Return the members who joined through the same invitation as `peer`."""
        return [other for other in self._ranking.came_with(peer) if other in self.members]

    def has_room(self, invite: Invite) -> bool:
        """Return True if the invitation can admit another identity. This is thread-safe."""
        return self._ranking.has_room(invite)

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
                if (
                    record_id not in before
                    and record_id not in self._admissions
                    and record_id not in self._early
                ):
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
        admissions = {
            record_id: self._admissions[record_id]
            for record_id in self._ranking.admissions.values()
        }
        return {**admissions, **self._bans}

    @property
    def signatures(self) -> frozenset[bytes]:
        """The signatures of all records that are worth storing."""
        return frozenset(
            record.signature
            for record, _ in (*self._admissions.values(), *self._valid_records.values())
        )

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
        self._early = {}
        admissions = _select(pending, Admission)
        bans = _select(pending, Ban)
        has_creator = any(admission.is_creator for _, admission in admissions.values())
        signers = {admission.by for _, admission in admissions.values()}
        signers |= {ban.by for _, ban in bans.values()}
        if has_creator or signers & self._known:
            self._recompute(self._admissions | admissions, self._bans | bans)
        else:
            self._early = {
                key: item for key, item in pending.items() if key in admissions or key in bans
            }
        while len(self._early) > EARLY_MAX:
            del self._early[next(iter(self._early))]

    def _recompute(self, admissions: Table[Admission], bans: Table[Ban]) -> None:
        """Derive the members from these records, and drop the records that exceed the limits."""
        bans = _without_repeats(bans)
        ranking, banned = self._apply_rules(admissions, bans)
        records: dict[bytes, ParsedRecord] = {**admissions, **bans}
        self._known = frozenset(ranking.admissions)
        # A signer may be excluded only by a ban that turns out to be void later.
        if any(content.by not in ranking for _, content in records.values()):
            without_bans, _ = self._apply_rules(admissions, {})
            self._known |= without_bans.admissions.keys()
        self._early = {key: item for key, item in records.items() if item[1].by not in self._known}

        self._bans = {key: item for key, item in bans.items() if key not in self._early}
        if len(self._bans) > self._limits.bans_max:
            self._bans = self._most_useful(self._bans, ranking, banned)
            ranking, banned = self._apply_rules(admissions, self._bans)
        valid = {key: admissions[key] for key in ranking.admissions.values()}
        spare = {
            key: item
            for key, item in admissions.items()
            if key not in valid and key not in self._early
        }
        self._admissions = valid | _fair_share(spare, self._limits.roster_max)
        self._invites = {admission.invite for _, admission in self._admissions.values()}
        self._ranking = ranking

        members = {
            admission.member: admission
            for _, admission in valid.values()
            if admission.member not in banned
        }
        if members != self.members or banned != self.banned:
            self.members = members
            self.banned = banned
            self.changes += 1

    def _most_useful(self, bans: Table[Ban], ranking: Ranking, banned: Bans) -> Table[Ban]:
        """Select `bans_max` bans, preferring valid bans of peers that were actually admitted."""
        valid = {ban for peer, peer_bans in banned.items() if peer in ranking for ban in peer_bans}
        useful = {key: item for key, item in bans.items() if item[1] in valid}
        others = {key: item for key, item in bans.items() if key not in useful}
        kept = _fair_share(useful, self._limits.bans_max)
        return kept | _fair_share(others, self._limits.bans_max - len(kept))

    def _apply_rules(self, admissions: Table[Admission], bans: Table[Ban]) -> tuple[Ranking, Bans]:
        return decide(
            {key: admission for key, (_, admission) in admissions.items()},
            {key: ban for key, (_, ban) in bans.items()},
            capacity=self._limits.roster_max,
        )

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
        self, identity: Identity, members: Sequence[PeerId], secret: bytes
    ) -> list[SignedRecord]:
        """Sign a ban for each of `members`. `secret` is the swarm's next key."""
        assert len(secret) <= SECRET_BYTES_MAX, "the key is too long"
        records = []
        for member in members:
            kept = [
                peer
                for peer, admission in self.members.items()
                if member in (admission.by, admission.invite.by) and peer not in members
            ]
            logs = sorted(self.ends(member).items())[-ENDS_MAX:]
            ban = Ban(
                member=member,
                by=identity.peer,
                secret=secret,
                ends=b"".join(END.pack(log[KEY_BYTES:], count) for log, count in logs),
                kept=b"".join(short_hash(peer) for peer in kept[:KEPT_MAX]),
            )
            records.append(sign_record(identity, RecordKind.BAN, self.swarm_id, ban))
        return records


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


def _fair_share(records: Table[T], limit: int) -> Table[T]:
    """Select up to `limit` records, taking one from each signer in turn."""
    if len(records) <= limit:
        return records
    counts: Counter[PeerId] = Counter()
    ranked = []
    for record_id in sorted(records):
        _, content = records[record_id]
        ranked.append((counts[content.by], record_id))
        counts[content.by] += 1
    return {record_id: records[record_id] for _, record_id in sorted(ranked)[:limit]}
