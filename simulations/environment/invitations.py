"""Membership by invitation: the first node creates the swarm and invites all others.

An attacker's fake identities count in such a swarm only if the attacker admits them.
"""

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
SEED = b"of this run"  # Of the one invitation.


class InvitedMembers:
    """The membership records of a swarm. `keys` are in order of admission, the creator first."""

    def __init__(self, keys: Sequence[Identity], limits: Limits) -> None:
        creator = keys[0]
        number = bytes(INVITATION_KEY_BYTES)
        self._limits = limits
        self._verify = creator.verify
        self._id = swarm_id_of(creator.peer, number)
        self._records = [sign_creator_admission(creator, number)]
        invite = sign_invite(creator, self._id, SEED, USES_MAX, EXPIRY_MAX)
        for position, guest in enumerate(keys[1:], 1):
            ticket = sign_ticket(SEED, self._id, guest.peer, creator.peer)
            admission = Admission(guest.peer, invite, creator.peer, position, ticket)
            self._records.append(sign_record(creator, RecordKind.ADMISSION, self._id, admission))

    def roster(self, stored: Iterable[Record]) -> Roster:
        """Return the roster of a node that has also `stored` these records on its disk."""
        records = [(RecordKind.ADMISSION, record) for record in self._records]
        return Roster(self._id, [*records, *stored], self._limits, self._verify)
