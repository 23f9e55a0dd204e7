"""A *rollback* replaces a run with a new run of the same name, which starts from an earlier model.

It discards all members' later work, so only the swarm's creator can order one. The order is signed,
and names the initial weights. Every member of the new run shows it in its `RunNotice`, so the
others can follow without reaching the creator, and without trusting that member.
"""

from collections.abc import Sequence
from dataclasses import replace

import msgpack

from p2pnode.protocols.membership.roster import Roster
from p2pnode.protocols.membership.visits import Visitor
from p2pnode.protocols.wire.identity import Identity, verify
from p2pnode.protocols.wire.messages import RollbackOrder

CONTEXT = b"p2pnode/1 rollback\x00"


def sign_rollback(creator: Identity, swarm_id: bytes, order: RollbackOrder) -> RollbackOrder:
    """Return the order with its signature."""
    return replace(order, signature=creator.sign(CONTEXT + swarm_id, _body(order)))


def has_valid_order(visitor: Visitor, roster: Roster) -> bool:
    """Return True if a member is in a run that the swarm's creator has ordered."""
    order = visitor.notice.rollback
    if not order.run or order.run != visitor.notice.run or visitor.peer not in roster.members:
        return False
    assert roster.creator is not None, "the roster has members"
    return verify(roster.creator, CONTEXT + roster.swarm_id, _body(order), order.signature)


def find_successors(run: bytes, visitors: Sequence[Visitor], roster: Roster) -> list[Visitor]:
    """Return the visitors in a run that has replaced `run`."""
    return [
        visitor
        for visitor in visitors
        if run in visitor.notice.rollback.replaces and has_valid_order(visitor, roster)
    ]


def _body(order: RollbackOrder) -> bytes:
    return bytes(msgpack.packb((order.run, order.replaces, order.weights)))
