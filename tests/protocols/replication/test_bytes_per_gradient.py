"""The wire cost of a gradient, and running `models` and `scalars` mode together."""

from collections.abc import Callable
from typing import Any

import pytest

from p2pnode.protocols.gossip.mode import GossipStatus
from p2pnode.protocols.gossip.settings import GossipSettings
from tests.support.core import gossip_mode
from tests.support.fake_ledgers import LedgerNode, ledger_swarm
from tests.support.swarm import Swarm


@pytest.mark.quality
@pytest.mark.parametrize(("nodes", "size", "seconds"), [(8, 256, 30), (8, 16, 10)])
def test_wire_cost_per_gradient_is_bounded(
    nodes: int, size: int, seconds: int, record_property: Callable[[str, object], None]
) -> None:
    """Measure the bytes per new entry and receiver, after the broadcast trees have formed.

    All control frames count, plus 40 bytes of overhead each.
    """
    swarm = ledger_swarm(nodes, batch_entries=size, batch_wait_s=60.0)
    swarm.run(20 if size == 256 else 5)
    before = swarm.statuses()
    sent = dict(swarm.sent)
    swarm.run(seconds)
    after = swarm.statuses()

    def grown(name: str) -> int:
        return sum(getattr(status, name) for status in after) - sum(
            getattr(status, name) for status in before
        )

    ways = {frozenset(pair): 0 for pair in swarm.sent}
    for pair, count in swarm.sent.items():
        ways[frozenset(pair)] += count - sent.get(pair, 0)
    entries = after[0].entries - before[0].entries
    figures = {
        "per_receiver": sum(ways.values()) / grown("received_entries"),
        "busiest_link": max(ways.values()) / entries,
        "copies": grown("copies") / grown("batches"),
    }
    for name, value in figures.items():
        record_property(name, round(value, 4))
    assert grown("received_entries") == pytest.approx((nodes - 1) * entries, rel=0.1)
    assert figures["busiest_link"] < (2 if size == 256 else 12)
    assert figures["copies"] < 0.1


def test_models_and_scalars_modes_run_together() -> None:
    """Each mode may have a job in progress, without disturbing the other."""
    swarm = ledger_swarm(4, other_modes=[GossipSettings()])
    swarm.run(15)
    swarm.settle(20)
    seen = [core.status(swarm.now) for core in swarm.cores.values()]
    assert not any(status.faults for status in seen)
    assert all(gossip_mode(core).status().merges > 3 for core in swarm.cores.values())
    assert all(status.entries > 500 for status in swarm.statuses())


def test_node_without_models_mode_ignores_offers() -> None:
    swarm = Swarm.started([LedgerNode(), LedgerNode(), LedgerNode(other_modes=[GossipSettings()])])
    swarm.run(10)
    seen: list[Any] = [core.status(swarm.now) for core in swarm.cores.values()]
    assert [status.sequence > 0 for status in seen] == [False, False, True]
    assert seen[0].of(GossipStatus) is None
    assert not any(status.faults or status.fetches for status in seen), (
        "a model offer is not penalized"
    )
