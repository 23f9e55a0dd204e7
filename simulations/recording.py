"""Capture frames of a running simulation for the dashboard.

The frames have the same format as those of real daemons. Capturing them doesn't change the trace.
"""

import math
from collections.abc import Iterator

from p2pnode.protocols.core.status import CoreStatus
from p2pnode.protocols.rounds.status import LedgerStatus
from p2pnode.protocols.wire.identity import PeerId, peer_text
from p2pnode.simulations.faults.schedule import partition_order
from p2pnode.simulations.result import Document
from p2pnode.simulations.scenarios.scenario import Scenario
from p2pnode.simulations.simulation import SLICES, Simulation

MERGES_MAX = 200  # Per frame.


def describe_run(scenario: Scenario) -> Document:
    """Return what is known before a run: its name, its length, and the times of its faults."""
    return {
        "kind": "simulation",
        "title": scenario.name,
        "task": scenario.task,
        "seconds": scenario.seconds,
        "incidents": [
            {"text": text, "begins": begins, "ends": ends}
            for text, begins, ends in _incidents(scenario)
        ],
    }


def _incidents(scenario: Scenario) -> Iterator[tuple[str, float, float | None]]:
    if scenario.partition_for_s:
        yield "partition", scenario.partition_s, scenario.partition_s + scenario.partition_for_s
    if scenario.islands > 1:
        yield "islands", 0.0, scenario.islands_until_s or scenario.seconds
    if scenario.loss_fraction:
        yield "disaster", scenario.disaster_s, None


def frame(simulation: Simulation) -> Document:
    """Return the current state of the swarm. Unknown values are omitted."""
    nodes = simulation.nodes
    now = simulation.world.now
    sides = _sides(simulation)
    statuses = {index: node.core.status(now) for index, node in sorted(nodes.items()) if node.alive}
    index_by_peer = {nodes[index].peer: index for index in statuses}
    split = any(
        ends is not None and begins <= now < ends
        for _, begins, ends in _incidents(simulation.scenario)
    )
    peers = [
        (index, index_by_peer[peer.peer], peer)
        for index, status in statuses.items()
        for peer in status.peers
        if peer.peer in index_by_peer
    ]
    links = sorted(
        {(min(index, other), max(index, other)) for index, other, peer in peers if peer.active}
    )
    slice_s = simulation.scenario.seconds / SLICES
    merges = [  # Since the last frame, as (receiver, author).
        [str(index), str(other)]
        for index, other, peer in peers
        if peer.last_merged_s is not None and peer.last_merged_s < slice_s
    ]
    # Both ends may still see it as up.
    cut = {link for link in links if split and sides.get(link[0]) != sides.get(link[1])}
    return {
        "time": round(now, 3),
        "tested": simulation.series[-1].t if simulation.series else 0.0,
        "bytes": simulation.network.bytes,
        "nodes": [
            _node_frame(simulation, index, statuses.get(index), sides.get(index))
            for index in sorted(nodes)
        ],
        "links": [
            {"ends": [str(end) for end in link], **({"cut": True} if link in cut else {})}
            for link in links
        ],
        "merges": merges[:MERGES_MAX],
        "split": split or None,
    }


def _sides(simulation: Simulation) -> dict[int, int]:
    """Return each node's side, if this run has a partition or islands."""
    scenario = simulation.scenario
    identities = simulation.swarm.identities
    if scenario.islands > 1:
        return {index: scenario.island(index) for index in range(identities)}
    if not scenario.partition_for_s:
        return {}
    part = partition_order(simulation.world, identities)[: identities // 2]
    return {index: int(index in part) for index in range(identities)}


def _aggregates(peer: PeerId, status: CoreStatus) -> int | None:
    """Return the number of members whose updates a node adds up, if it is the aggregator."""
    ledger = status.of(LedgerStatus)
    aggregation = ledger and ledger.aggregation
    if aggregation and aggregation.aggregator == peer_text(peer):
        return aggregation.contributors
    return None


def _node_frame(
    simulation: Simulation, index: int, status: CoreStatus | None, side: int | None
) -> Document:
    accuracy = simulation.accuracies.get(index, math.nan)
    metric = simulation.learners.metric
    fields = {
        "id": str(index),
        "name": f"n{index}",
        "value": round(accuracy, 4) if math.isfinite(accuracy) else None,
        "metric": metric.name,
        "share": None if metric.percent else False,
        "side": side,
        "attacker": index in simulation.swarm.byzantine or None,
        "state": "away" if status is None else None,
        "down": status is None or None,
        "aggregates": _aggregates(simulation.nodes[index].peer, status) if status else None,
        "age": status.age or None if status else None,
        "steps": simulation.swarm.steps(simulation.nodes[index]) if status else None,
    }
    return {key: value for key, value in fields.items() if value is not None}
