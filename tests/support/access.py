"""Pass roster records and bans between the `Access` objects of members, without a network."""

import itertools

from p2pnode.network.access.policy import Access
from p2pnode.protocols.api.effects import StoreRecord
from p2pnode.protocols.wire.identity import PeerId
from p2pnode.protocols.wire.members import MEMBERSHIP_DECODERS
from p2pnode.protocols.wire.messages import RecordKind, SignedRecord


def take(member: Access, kind: RecordKind, records: list[SignedRecord]) -> None:
    fresh, fault = member.roster.add(kind, records)
    assert fault is None
    for record, content in fresh:
        member.recorded(StoreRecord(kind, record, content))


def sync_roster(source: Access, *others: Access) -> None:
    """Copy the roster records of `source` to `others`."""
    for other, kind in itertools.product(others, MEMBERSHIP_DECODERS):
        take(
            other,
            kind,
            [held.signed for held in source.roster.records_for(kind, other.peer).values()],
        )


def ban(member: Access, peer: PeerId, *others: Access) -> bytes:
    """Ban `peer`, inform `others`, and return the swarm's new key."""
    secret = member.keyring.new_key().encode()
    take(member, RecordKind.BAN, [member.roster.ban(member.identity, peer, secret)])
    sync_roster(member, *others)
    return secret
