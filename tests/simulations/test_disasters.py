"""After half of a swarm is lost, the survivors reconnect."""

import os

import pytest

from p2pnode.simulations.environment.topology import neighbors
from p2pnode.simulations.scenarios.loading import load
from p2pnode.simulations.simulation import run
from tests.support.overlay import Overlay

SEEDS = int(os.environ.get("P2PNODE_DISASTER_SEEDS", "2"))
NODES = int(os.environ.get("P2PNODE_DISASTER_NODES", "30"))
TOGETHER_S = 60.0  # Every survivor must have a peer within this time.


def disaster(seed: int, disaster_s: float) -> tuple[float, float]:
    """Return the seconds until no survivor was isolated, and until the overlay was connected.

    A time above two minutes is returned as infinity.
    """
    graph = neighbors("barabasi_albert", NODES, 2, seed)
    assert graph is not None
    overlay = Overlay(NODES, seed, bootstraps=0, start_s=1.0, contacts=lambda index: graph[index])
    overlay.run(disaster_s)
    for index in sorted(range(NODES), key=lambda index: (-len(graph[index]), index))[: NODES // 2]:
        overlay.vanish(index)
    began = overlay.world.now
    social = float("inf")
    whole = float("inf")
    while overlay.world.now < began + 2 * TOGETHER_S and whole == float("inf"):
        if not overlay.alone():
            social = min(social, overlay.world.now - began)
            whole = overlay.world.now - began if overlay.parts() == 1 else whole
        overlay.run(1.0)
    overlay.check()
    return social, whole


@pytest.mark.long
@pytest.mark.parametrize("disaster_s", [6.0, 25.0])
def test_survivors_reconnect_within_a_minute(disaster_s: float) -> None:
    """An early disaster requires a shuffle on a newcomer's first link, not after ten seconds."""
    for seed in range(SEEDS):
        assert max(disaster(seed, disaster_s)) <= TOGETHER_S, seed


@pytest.mark.quality
def test_random_nights_isolate_no_running_node() -> None:
    result = run(
        load("night", ["nodes=12", "seconds=70", "hidden=[8]", "step_s=0.5", "evaluate_s=70"])
    )
    assert result.ok, result.failures
    assert result.isolated == []
    assert result.nodes < 9, "most are off"
