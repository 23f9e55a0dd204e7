"""Dashboard frames show a run's faults, and capturing them doesn't change the run."""

import json
import math
from typing import Any

import pytest

from p2pnode.simulations.recording import describe_run, frame
from p2pnode.simulations.scenarios.loading import build
from p2pnode.simulations.simulation import SLICES, Simulation, run

LITTLE = {
    "name": "watched",
    "mode": "models",
    "same_init": False,
    "nodes": 8,
    "seconds": 16.0,
    "hidden": [8],
    "local_steps": 1,
    "cycle_s": 2.0,
    "evaluate_s": 8.0,
}
WRONG = {
    "partition_s": 4.0,
    "partition_for_s": 6.0,
    "loss_fraction": 0.25,
    "disaster_s": 13.0,
    "grace_s": 20.0,
}


@pytest.mark.long
def test_frames_show_faults_without_changing_the_trace() -> None:
    scenario = build(LITTLE | WRONG)
    scenes: list[dict[str, Any]] = []
    watched = run(scenario, watch=lambda simulation: scenes.append(frame(simulation)))
    assert watched.trace_hash == run(scenario).trace_hash
    assert len(scenes) == SLICES
    json.dumps(scenes, allow_nan=False)
    reported = [
        (incident["text"], incident["begins"], incident["ends"])
        for incident in describe_run(scenario)["incidents"]
    ]
    assert reported == [("partition", 4.0, 10.0), ("disaster", 13.0, None)]

    split = [scene for scene in scenes if scene["split"]]
    assert [split[0]["time"], split[-1]["time"]] == [4.0, 9.92]
    sides = {node["id"]: node["side"] for node in split[0]["nodes"]}
    assert sorted(sides.values()) == [0] * 4 + [1] * 4
    for scene in split:
        assert all(
            link.get("cut", False) == (sides[link["ends"][0]] != sides[link["ends"][1]])
            for link in scene["links"]
        )
    assert any(link.get("cut") for link in split[0]["links"]), "nobody has noticed yet"

    last = scenes[-1]
    assert sum("down" in node for node in last["nodes"]) == 2
    assert all(0 <= node["value"] <= 1 for node in last["nodes"])
    assert any(scene["merges"] for scene in scenes)


@pytest.mark.slow
def test_frame_omits_the_score_of_a_diverged_node() -> None:
    simulation = Simulation(build(LITTLE))
    simulation.world.run(8.0)  # All nodes have started.
    simulation.accuracies |= {0: math.nan, 1: 0.5}
    assert [node.get("value") for node in frame(simulation)["nodes"][:2]] == [None, 0.5]
