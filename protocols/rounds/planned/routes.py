"""Decide which members pass on the updates of a member with a slow uplink.

An author normally sends each update to all its neighbors itself, which loads equal uplinks equally.
All members wait for the slowest uplink, though. So each member states how long it takes to send one
copy of an update, and copies move from the busiest member to faster ones. All members compute the
same routes from the same records, so that slow authors don't overload the same fast member.

The statements are unverified. A member that accepts copies and drops them costs the run only time.
"""

from collections.abc import Collection

from p2pnode.protocols.records.store import tag_of
from p2pnode.protocols.rounds.planned.progress import ProgressRecord
from p2pnode.protocols.wire.identity import PeerId

# A copy moves only if its author is busy this many times as long as the forwarder will be. Less
# could be an error of measurement.
GAIN_MIN = 1.5
BUSY_MS_MIN = 250  # Per update. An author that needs less would gain less than another hop costs.

Routes = dict[PeerId, PeerId]  # For one author: the forwarder of each receiver that has one.


def choose_routes(records: Collection[ProgressRecord]) -> dict[PeerId, Routes]:
    """Return the routes of each member that has stated its `copy_ms`."""
    members = {record.author: record for record in records if record.copy_ms}
    fastest_first = sorted(members, key=lambda member: (members[member].copy_ms, member))
    copies = {member: len(record.neighbors) for member, record in members.items()}
    routes: dict[PeerId, Routes] = {member: {} for member in members}

    def busy_ms(member: PeerId, extra_copies: int = 0) -> int:
        return (copies[member] + extra_copies) * members[member].copy_ms

    def are_linked(sender: PeerId, receiver: PeerId) -> bool:
        return sender != receiver and tag_of(receiver) in members[sender].neighbors

    while members:
        author = max(fastest_first, key=busy_ms)
        own = routes[author]
        direct = [each for each in fastest_first if are_linked(author, each) and each not in own]
        receivers = [each for each in reversed(direct) if each not in own.values()]
        moves = [(by, to) for to in receivers for by in direct if are_linked(by, to)]
        if not moves or busy_ms(author) < BUSY_MS_MIN:
            break
        forwarder, receiver = min(moves, key=lambda move: busy_ms(move[0], extra_copies=1))
        if GAIN_MIN * busy_ms(forwarder, extra_copies=1) > busy_ms(author):
            break
        own[receiver] = forwarder
        copies[author] -= 1
        copies[forwarder] += 1
    return routes
