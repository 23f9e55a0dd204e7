"""Only the creator's unchanged order replaces a run."""

from dataclasses import replace

from p2pnode.protocols.membership.rollback import find_successors, sign_rollback
from p2pnode.protocols.membership.visits import Visitor
from p2pnode.protocols.wire.messages import RollbackOrder, RunNotice
from tests.support.core import identity, roster_of

OLD = b"old run!"
NEW = b"new run!"
OTHER = b"another!"
ORDER = RollbackOrder(NEW, (OLD,), bytes(32))


def test_any_member_can_pass_on_the_creators_order_but_none_can_change_it() -> None:
    roster = roster_of(1, 2)

    def is_followed(
        order: RollbackOrder, *, run: bytes = NEW, own: bytes = OLD, by: int = 1
    ) -> bool:
        visitor = Visitor(peer=identity(by).peer, notice=RunNotice(run=run, rollback=order))
        return bool(find_successors(own, [visitor], roster))

    signed = sign_rollback(identity(0), roster.swarm_id, ORDER)
    assert is_followed(signed)
    assert not is_followed(signed, by=9)
    assert not is_followed(signed, run=OTHER)
    assert not is_followed(signed, own=NEW)
    assert not is_followed(replace(signed, run=OTHER), run=OTHER)
    assert not is_followed(replace(signed, replaces=(OTHER,)), own=OTHER)
    assert not is_followed(replace(signed, weights=b"w" * 32))
    assert not is_followed(replace(signed, signature=b""))
    assert not is_followed(sign_rollback(identity(1), roster.swarm_id, ORDER))
    assert not is_followed(sign_rollback(identity(0), b"stranger", ORDER))
