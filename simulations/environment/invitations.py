"""Membership by invitation: the first node creates the swarm and invites all others.

Entries of uninvited peers, such as an attacker's fake identities, don't count in such a swarm.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from p2pnode.protocols.membership.roster import Roster
from p2pnode.protocols.wire.identity import Identity
from p2pnode.protocols.wire.limits import Limits
from p2pnode.protocols.wire.members import (
    EXPIRY_MAX,
    INVITATION_KEY_BYTES,
    USES_MAX,
    Admission,
    sign_creator_admission,
    sign_invite,
    sign_ticket,
    swarm_id_of,
)
from p2pnode.protocols.wire.messages import RecordKind, SignedRecord
from p2pnode.protocols.wire.signatures import sign_record

Record = tuple[RecordKind, SignedRecord]


class InvitedMembers:
    """The membership records of a swarm. `keys` are in order of admission, the creator first."""

    def __init__(self, keys: Sequence[Identity], limits: Limits) -> None:
        creator = keys[0]
        number = bytes(INVITATION_KEY_BYTES)
        seed = b"of this run"
        self._limits = limits
        self._verify = creator.verify
        self._id = swarm_id_of(creator.peer, number)
        invite = sign_invite(creator, self._id, seed, USES_MAX, EXPIRY_MAX)
        kind = RecordKind.ADMISSION
        tickets = (
            (key.peer, position, sign_ticket(seed, self._id, key.peer, creator.peer))
            for position, key in enumerate(keys[1:], 1)
        )
        admissions = (
            Admission(peer, invite, creator.peer, position, ticket)
            for peer, position, ticket in tickets
        )
        self._records = [
            sign_creator_admission(creator, number),
            *(sign_record(creator, kind, self._id, admission) for admission in admissions),
        ]

    def roster(self, stored: Iterable[Record]) -> Roster:
        """Return the roster of a node that has also `stored` these records on its disk."""
        records = [(RecordKind.ADMISSION, record) for record in self._records]
        return Roster(self._id, [*records, *stored], self._limits, self._verify)
