"""The signed records from which a swarm's membership is derived.

The *creator's* key is bound into the swarm's id, and only the creator signs invitations and bans.
Any member signs an *admission* for a peer that holds an invitation, so the creator may be offline.

Whoever holds an invitation can also forge and backdate admissions with it. So each ban begins a new
*epoch*: it lists the members that stay, and everyone else needs an invitation of that epoch. A ban
also contains the swarm's next key, so it is shown only to members.

Nodes with the same records have the same members, whatever the order of arrival, unless the roster
is full. A full roster admits nobody, so that a flood of identities cannot displace a member.
"""

from collections import Counter
from collections.abc import Iterable, Mapping
from contextlib import suppress

from p2pnode.protocols.errors import RemoteError
from p2pnode.protocols.membership.record_exchange import VersionedRecord
from p2pnode.protocols.wire.fields import malformed
from p2pnode.protocols.wire.identity import Identity, PeerId, Verify, verify
from p2pnode.protocols.wire.limits import LAPTOP, Limits
from p2pnode.protocols.wire.members import (
    MEMBERSHIP_DECODERS,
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

EARLY_MAX = 64  # Records to keep while the creator is not known yet.
ParsedRecord = tuple[SignedRecord, MembershipRecord]


class Roster:
    """The members of one swarm.

    The attributes are replaced rather than modified, so other threads may read them.

    Args:
        swarm_id: Empty for an open swarm, which has no records and counts every node as a member.
        records: Saved records.
        limits: Bounds on the number of records.
        verify: Checks signatures.

    Attributes:
        creator: The swarm's creator, or None until its admission has arrived.
        members: Each member's admission. The creator comes first, and the others by date.
        banned: Each banned peer's ban.
        epoch: The epoch of the latest ban, or 0.
        changes: Incremented whenever `members` or `banned` changes.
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
        # Both are keyed by record id: the short hash of the body.
        self._valid: dict[bytes, ParsedRecord] = {}
        self._early: dict[bytes, ParsedRecord] = {}
        self._uses = Counter[Invite]()
        self.creator: PeerId | None = None
        self.members: Mapping[PeerId, Admission] = {}
        self.banned: Mapping[PeerId, Ban] = {}
        self.epoch = 0
        self.changes = 0

        saved = {}
        for kind, record in records:
            with suppress(RemoteError):  # Peers will resend a record that was damaged on disk.
                saved[short_hash(record.body)] = record, self._parse(kind, record)
        self._merge(saved)

    @property
    def is_open(self) -> bool:
        """True if every node is a member."""
        return not self.swarm_id

    @property
    def is_full(self) -> bool:
        """True if no further member can be admitted."""
        return len(self.members) >= self._limits.roster_max

    @property
    def can_ban(self) -> bool:
        """True if there is room for another ban."""
        return len(self.banned) < self._limits.bans_max

    def __contains__(self, peer: object) -> bool:
        return self.is_open or peer in self.members

    def accepts(self, invite: Invite) -> bool:
        """Return True if the invitation can admit another member. Its signature is not checked."""
        return (
            invite.by == self.creator
            and invite.epoch >= self.epoch
            and self._uses[invite] < invite.uses
            and not self.is_full
        )

    def records_for(self, kind: RecordKind, peer: PeerId) -> dict[bytes, VersionedRecord]:
        """Return the records of this kind that `peer` may see, by id. The creator's comes first."""
        if peer in self.banned or (kind is RecordKind.BAN and peer not in self.members):
            return {}  # A non-member may be a banned member with a new identity.
        return {
            record_id: VersionedRecord(record)
            for record_id, (record, content) in self._valid.items()
            if content.KIND is kind
        }

    @property
    def signatures(self) -> frozenset[bytes]:
        """The signatures of all records that are worth storing."""
        return frozenset(record.signature for record, _ in self._valid.values())

    # Records of all members

    def add(
        self, kind: RecordKind, records: Iterable[SignedRecord]
    ) -> tuple[list[ParsedRecord], RemoteError | None]:
        """Add records, stopping at the first invalid one.

        Returns:
            The records that have become valid, and the error for the invalid one, if any.
        """
        before = self._valid
        new = {}
        fault = None
        try:
            for record in records:
                record_id = short_hash(record.body)
                if record_id not in before:
                    new[record_id] = record, self._parse(kind, record)
        except RemoteError as error:
            fault = error
        if new:
            self._merge(new)
        return [item for record_id, item in self._valid.items() if record_id not in before], fault

    def _parse(self, kind: RecordKind, record: SignedRecord) -> MembershipRecord:
        """Raise `RemoteError` unless an honest member could have signed this record."""
        content: MembershipRecord = MEMBERSHIP_DECODERS[kind].unpack(record.body, self._limits)
        check_record(record, content.by, kind, self.swarm_id, self._verify)
        if self.creator not in (None, content.authority):
            raise malformed("invitation or ban by another peer than the swarm's creator")
        if isinstance(content, Admission):
            self._check_admission(content)
        elif content.member == content.by:
            raise malformed("ban of its own signer")
        return content

    def _check_admission(self, admission: Admission) -> None:
        if admission.is_creator:
            if swarm_id_of(admission.by, admission.invite.key) != self.swarm_id:
                raise malformed("admission record of another swarm's creator")
            return
        if admission.member == admission.invite.by:
            raise malformed("admission of the swarm's creator")
        if admission.at > admission.invite.expires + SKEW_S_MAX:
            raise malformed("admission by an invitation that had expired")
        if admission.invite not in self._uses:
            check_invite(admission.invite, self.swarm_id, self._verify)
        check_ticket(
            admission.ticket,
            admission.member,
            admission.by,
            admission.invite,
            self.swarm_id,
            self._verify,
        )

    def _merge(self, new: Mapping[bytes, ParsedRecord]) -> None:
        """Derive the members from the known and the new records, and drop all other records."""
        records = {**self._valid, **self._early, **new}
        contents = {record_id: content for record_id, (_, content) in records.items()}
        self.creator = self.creator or _find_creator(contents.values())
        if self.creator is None:
            self._early = dict(list(records.items())[-EARLY_MAX:])
            return
        self._early = {}

        admissions: dict[bytes, Admission] = {}
        bans: dict[bytes, Ban] = {}
        for record_id, content in sorted(contents.items()):  # The ids break all ties.
            if content.authority != self.creator:
                continue
            if isinstance(content, Admission):
                admissions[record_id] = content
            else:
                bans[record_id] = content
        bans = self._select_bans(bans)
        admissions = self._select_admissions(admissions, list(bans.values()))

        valid = {record_id: records[record_id] for record_id in (*admissions, *bans)}
        if valid.keys() == self._valid.keys():
            return
        self._valid = valid
        self._uses = Counter(each.invite for each in admissions.values() if not each.is_creator)
        self.epoch = max((ban.epoch for ban in bans.values()), default=0)
        self.banned = {ban.member: ban for ban in bans.values()}
        self.members = {admission.member: admission for admission in admissions.values()}
        self.changes += 1

    def _select_bans(self, bans: Mapping[bytes, Ban]) -> dict[bytes, Ban]:
        """Return the latest `bans_max` bans, the oldest first."""
        by_epoch = sorted(bans.items(), key=lambda item: item[1].epoch)
        return dict(by_epoch[-self._limits.bans_max :])

    def _select_admissions(
        self, admissions: Mapping[bytes, Admission], bans: list[Ban]
    ) -> dict[bytes, Admission]:
        """Return one admission for each member, in the order of `members`."""
        banned = {ban.member for ban in bans}
        epoch = bans[-1].epoch if bans else 0
        kept = bans[-1].kept_tags() if bans else set()

        def is_valid(admission: Admission) -> bool:
            is_current = admission.is_creator or admission.invite.epoch >= epoch
            is_kept = is_current or short_hash(admission.member) in kept
            return is_kept and admission.member not in banned

        def preference(record_id: bytes) -> tuple[bool, bool, int, int]:
            admission = admissions[record_id]
            is_newcomer = admission.member not in self.members
            return not admission.is_creator, is_newcomer, -admission.invite.epoch, admission.at

        def rank(record_id: bytes) -> tuple[bool, int, bytes]:
            admission = admissions[record_id]
            return not admission.is_creator, admission.at, admission.member

        chosen: dict[PeerId, bytes] = {}
        for record_id in sorted(admissions, key=preference):
            admission = admissions[record_id]
            if is_valid(admission) and len(chosen) < self._limits.roster_max:
                chosen.setdefault(admission.member, record_id)
        return {record_id: admissions[record_id] for record_id in sorted(chosen.values(), key=rank)}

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
            or identity.peer not in self.members
            or not self.accepts(invite)
            or int(at) > invite.expires + SKEW_S_MAX
        ):
            return None
        admission = Admission(member, invite, identity.peer, int(at), ticket)
        return sign_record(identity, RecordKind.ADMISSION, self.swarm_id, admission)

    def ban(self, creator: Identity, member: PeerId, secret: bytes) -> SignedRecord:
        """Sign a ban that keeps all other known members. `secret` is the swarm's next key."""
        assert creator.peer == self.creator, "only the creator bans"
        kept = b"".join(short_hash(peer) for peer in self.members if peer != member)
        ban = Ban(member=member, by=creator.peer, epoch=self.epoch + 1, secret=secret, kept=kept)
        return sign_record(creator, RecordKind.BAN, self.swarm_id, ban)


def _find_creator(records: Iterable[MembershipRecord]) -> PeerId | None:
    admissions = (record for record in records if isinstance(record, Admission))
    return next((admission.member for admission in admissions if admission.is_creator), None)
