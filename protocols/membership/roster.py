"""Keeps the records from which a swarm's members follow: the same members on every node that has
the same records.

A swarm has a *creator*, whose key is bound into the swarm's id. All others joined by an invitation
that a member signed, and the first member that let them in signed an admission record. A ban is a
record, too. `standing` decides which of them count. A ban also says how many entries of each log of
the banned member count (`ends`), so it can't add entries under old dates. Its earlier contributions
stay.

Records that don't count are kept as well, since a later ban may change that. If there are too many,
each signer keeps the same number, so no member can push out the records of others.

Owns these records. An open swarm has no id and no records: every node is a member there. Other
threads may read `members` and `banned`, which are replaced whole. Must never show the secret of a
ban, the swarm's next key, to the banned member.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from typing import TypeVar

from p2pnode.protocols.errors import RemoteError
from p2pnode.protocols.membership.ranking import Arrivals, Bans, decide
from p2pnode.protocols.membership.record_exchange import Held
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
    Renewal,
    check_invite,
    check_ticket,
    short_hash,
    swarm_id_of,
)
from p2pnode.protocols.wire.messages import RecordKind, SignedRecord
from p2pnode.protocols.wire.signatures import check_record, sign_record

EARLY_MAX = 64  # records whose signer isn't known yet (guess)
Told = tuple[SignedRecord, MembershipRecord]
T = TypeVar("T", Admission, Ban)
Table = dict[bytes, tuple[SignedRecord, T]]  # by mark


class Roster:
    """Members of one swarm. `swarm_id`: empty for an open one. `records`: saved ones."""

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
        self._renewals: dict[bytes, tuple[SignedRecord, Renewal]] = {}
        self._early: dict[bytes, Told] = {}  # records that came before their signer's admission
        self._invites: set[Invite] = set()  # with verified signatures
        self._came = Arrivals({}, {}, 0)
        self._known: frozenset[PeerId] = frozenset()  # that would have come if there were no bans
        self.members: Mapping[PeerId, Admission] = {}  # in the order in which they came
        self.banned: Mapping[PeerId, Sequence[Ban]] = {}
        self.changes = 0
        # Entries in an author's logs, set by the ledger.
        self.ends: Callable[[PeerId], Mapping[LogId, int]] = lambda author: {}
        for kind, record in records:
            with suppress(RemoteError):  # peers send records again that the disk has altered
                self._put(kind, record)
        self._decide()

    @property
    def is_open(self) -> bool:
        """Return True if every node is a member."""
        return not self.swarm_id

    def __contains__(self, peer: object) -> bool:
        return self.is_open or peer in self.members

    def end_of(self, log: LogId) -> int | None:
        """Return how many entries of a log count; None: all."""
        author = author_of(log)
        return (
            None
            if author in self
            else min((ban.end_of(log) for ban in self.banned.get(author, ())), default=0)
        )

    def held(self, kind: RecordKind, peer: PeerId) -> dict[bytes, Held]:
        """Return the records of this kind that `peer` may know, by their marks."""
        if peer in self.banned or (kind is not RecordKind.ADMISSION and peer not in self.members):
            return {}  # a node without an invitation may be a banned one under another name
        if kind is RecordKind.RENEWAL:
            return {
                mark: Held(record)
                for mark, (record, one) in self._renewals.items()
                if peer not in one.without
            }
        if kind is RecordKind.BAN:
            return {mark: Held(record) for mark, (record, _) in self._bans.items()}
        return {mark: Held(self._admissions[mark][0]) for mark in self._came.admissions.values()}

    @property
    def renewals(self) -> list[Renewal]:
        """Return the new swarms that members have created in place of this one."""
        return [one for _, one in self._renewals.values()]

    def may_appeal(self, peer: PeerId) -> bool:
        """Return True if only later members have banned `peer`: its bans of them would count, so it
        may send them.
        """
        if not (bans := self.banned.get(peer)):
            return False  # as for nearly every peer that dials
        ranks = {one: rank for rank, one in enumerate(self._came.admissions)}
        return peer in ranks and all(ranks.get(ban.by, 0) > ranks[peer] for ban in bans)

    def came_with(self, peer: PeerId) -> list[PeerId]:
        """Return the other members that came by the invitation of `peer`, and those invited by
        them.
        """
        return [other for other in self._came.came_with(peer) if other in self.members]

    def has_room(self, invite: Invite) -> bool:
        """Return True if another identity may come by a member's invitation.

        Callable from any thread.
        """
        return self._came.has_room(invite)

    # --- records of all members -------------------------------------------------------------------

    def add(
        self, kind: RecordKind, records: Iterable[SignedRecord]
    ) -> tuple[list[Told], RemoteError | None]:
        """Add records.

        Return those that newly count, and the fault of the first false one; none after that is
        taken.
        """
        before = self._counting
        fault = None
        early = set(self._early)
        try:
            for record in records:
                mark = short_hash(record.body)
                if mark not in before and mark not in self._admissions and mark not in self._early:
                    self._put(kind, record)
        except RemoteError as error:
            fault = error
        if self._early.keys() <= early:
            return [], fault
        self._decide()
        return [told for mark, told in self._counting.items() if mark not in before], fault

    @property
    def _counting(self) -> dict[bytes, Told]:
        """Records that members send each other, by their marks."""
        admissions = {mark: self._admissions[mark] for mark in self._came.admissions.values()}
        return {**admissions, **self._bans, **self._renewals}

    @property
    def signatures(self) -> frozenset[bytes]:
        """Signatures of all records that matter."""
        return frozenset(
            record.signature for record, _ in (*self._admissions.values(), *self._counting.values())
        )

    def _put(self, kind: RecordKind, record: SignedRecord) -> None:
        said: MembershipRecord = MEMBERSHIP_DECODERS[kind].unpack(record.body, self._limits)
        check_record(record, said.by, kind, self.swarm_id, self._verify)
        if isinstance(said, Admission):
            self._check_admission(said)
        self._early[short_hash(record.body)] = record, said

    def _check_admission(self, one: Admission) -> None:
        """Raises RemoteError unless a member could have signed this in good faith."""
        if one.is_creator:
            if swarm_id_of(one.by, one.invite.key) != self.swarm_id:
                raise malformed("admission record of another swarm's creator")
            return
        if one.at > one.invite.expires + SKEW_S_MAX:
            raise malformed("admission by an invitation that had expired")
        if one.invite not in self._invites:
            check_invite(one.invite, self.swarm_id, self._verify)
            self._invites.add(one.invite)
        check_ticket(one.ticket, one.member, one.by, one.invite, self.swarm_id, self._verify)

    def _decide(self) -> None:
        """Recompute the members from all records."""
        early = self._early
        self._early = {}
        said = {mark: told for mark, told in early.items() if not isinstance(told[1], Renewal)}
        if any(
            one.by in self._known or (isinstance(one, Admission) and one.is_creator)
            for _, one in said.values()
        ):
            admissions = {
                mark: (record, one)
                for mark, (record, one) in said.items()
                if isinstance(one, Admission)
            }
            bans = {
                mark: (record, one) for mark, (record, one) in said.items() if isinstance(one, Ban)
            }
            self._follow(self._admissions | admissions, self._bans | bans)
        else:
            self._early = said
        made = [
            (one.at, mark, record, one)
            for mark, (record, one) in early.items()
            if isinstance(one, Renewal)
        ]
        made += [(one.at, mark, record, one) for mark, (record, one) in self._renewals.items()]
        latest = {
            one.by: (mark, record, one)
            for _, mark, record, one in sorted(made, key=lambda item: item[:2])
        }
        self._renewals = {
            mark: (record, one) for mark, record, one in latest.values() if one.by in self.members
        }
        self._early |= {
            mark: (record, one)
            for mark, record, one in latest.values()
            if one.by not in self._known
        }
        while len(self._early) > EARLY_MAX:
            del self._early[next(iter(self._early))]

    def _follow(self, admissions: Table[Admission], bans: Table[Ban]) -> None:
        """Recompute the members from these admissions and bans, and drop records beyond the
        limits.
        """
        first = {
            (bans[mark][1].by, bans[mark][1].member): mark for mark in sorted(bans, reverse=True)
        }
        # One of each signer against each member.
        bans = {mark: bans[mark] for mark in first.values()}
        came, banned = self._decided(admissions, bans)
        said: Sequence[tuple[bytes, Told]] = (*admissions.items(), *bans.items())
        self._known = frozenset(came.admissions)
        # Some are void by a ban that may be void itself later.
        if any(one.by not in came for _, (_, one) in said):
            self._known |= self._decided(admissions, {})[0].admissions.keys()
        known_bans = {mark: told for mark, told in bans.items() if told[1].by in self._known}
        if len(known_bans) > self._limits.bans_max:
            known_bans = self._most_useful(known_bans, came, banned)
            came, banned = self._decided(admissions, known_bans)
        valid = dict.fromkeys(came.admissions.values())
        spare = {
            mark: told
            for mark, told in admissions.items()
            if mark not in valid and told[1].by in self._known
        }
        self._early = {mark: told for mark, told in said if told[1].by not in self._known}
        self._admissions = {mark: admissions[mark] for mark in valid} | _fair_share(
            spare, self._limits.roster_max
        )
        self._invites = {one.invite for _, one in self._admissions.values()}
        self._bans = known_bans
        self._came = came
        members = {
            peer: admissions[mark][1]
            for peer, mark in came.admissions.items()
            if peer not in banned
        }
        if (members, banned) != (self.members, self.banned):
            self.members = members
            self.banned = banned
            self.changes += 1

    def _most_useful(self, bans: Table[Ban], came: Arrivals, banned: Bans) -> Table[Ban]:
        """Return as many bans as there is room for: those that shut out somebody who has come
        before all others.
        """
        valid = {ban for peer, made in banned.items() if peer in came for ban in made}
        useful = {mark: told for mark, told in bans.items() if told[1] in valid}
        kept = _fair_share(useful, self._limits.bans_max)
        others = {mark: told for mark, told in bans.items() if mark not in useful}
        return kept | _fair_share(others, self._limits.bans_max - len(kept))

    def _decided(self, admissions: Table[Admission], bans: Table[Ban]) -> tuple[Arrivals, Bans]:
        said = (
            {mark: one for mark, (_, one) in admissions.items()},
            {mark: one for mark, (_, one) in bans.items()},
        )
        return decide(*said, self._limits.roster_max)

    # --- own records ------------------------------------------------------------------------------

    def admission(
        self, identity: Identity, member: PeerId, invite: Invite, ticket: bytes, at: float
    ) -> SignedRecord | None:
        """Sign that `member` has come by `invite` at Unix second `at`, with its `ticket`.

        Returns None if it is a member already, or if the invitation has expired or is used up.
        """
        if (
            member in self.members
            or member in self.banned
            or not {identity.peer, invite.by} <= self.members.keys()
            or not self.has_room(invite)
            or int(at) > invite.expires + SKEW_S_MAX
        ):
            return None
        one = Admission(member, invite, identity.peer, int(at), ticket)
        return sign_record(identity, RecordKind.ADMISSION, self.swarm_id, one)

    def ban(
        self, identity: Identity, members: Sequence[PeerId], secret: bytes
    ) -> list[SignedRecord]:
        """Sign a ban of each of `members`. `secret`: the swarm's next key."""
        assert len(secret) <= SECRET_BYTES_MAX, "a key has another length"
        records = []
        for member in members:
            kept = [
                one.member
                for one in self.members.values()
                if member in (one.by, one.invite.by)
                and one.member not in members
                and one.member != member
            ]
            logs = sorted(self.ends(member).items())[-ENDS_MAX:]
            packed = b"".join(END.pack(log[KEY_BYTES:], count) for log, count in logs)
            said = Ban(
                member, identity.peer, secret, packed, b"".join(map(short_hash, kept[:KEPT_MAX]))
            )
            records.append(sign_record(identity, RecordKind.BAN, self.swarm_id, said))
        return records

    def renewal(
        self, identity: Identity, invitation: str, without: Sequence[PeerId], at: float
    ) -> SignedRecord:
        """Sign that this node has created the swarm again, and invites all but `without`."""
        said = Renewal(identity.peer, int(at), invitation, tuple(without))
        return sign_record(identity, RecordKind.RENEWAL, self.swarm_id, said)


def _fair_share(records: Table[T], most: int) -> Table[T]:
    """Return `most` of the records: the first of each maker, then the second of each, and so on."""
    if len(records) <= most:
        return records
    made = Counter[PeerId]()
    ranked = list[tuple[int, bytes]]()
    for mark in sorted(records):
        by = records[mark][1].by
        ranked.append((made[by], mark))
        made[by] += 1
    return {mark: records[mark] for _, mark in sorted(ranked)[:most]}
