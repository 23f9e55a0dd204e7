"""Swarms that exchange whole models end with one good model, and find their size."""

from collections import defaultdict
from dataclasses import replace
from typing import Any

import pytest
import torch
from torch import nn

from p2pnode import Shard, Task
from p2pnode.protocols.api.events import Pause, PauseReason
from p2pnode.protocols.modest.messages import Round
from p2pnode.protocols.modest.mode import ModestMode
from p2pnode.protocols.modest.sampling import NUM_POSITIONS
from p2pnode.protocols.resting import daemon, plateau
from p2pnode.simulations.scenarios.scenario import Scenario
from p2pnode.simulations.simulation import Simulation, run
from p2pnode.tasks.digits import digits

pytestmark = pytest.mark.slow

SKEWED: dict[str, Any] = {"nodes": 16, "alpha": 0.1, "hidden": (16,), "evaluate_s": 1e6}
# Two members may each be `AGREEING_DISTANCE` from the others.
MODES = pytest.mark.parametrize(("mode", "spread_max"), [("models", 0.02), ("modest", 0.0)])


def spread(simulation: Simulation) -> float:
    """Return the largest relative distance of a node's model from that of the first node."""
    first, *others = (
        torch.cat([value.flatten().float() for value in node.model().values()])
        for node in simulation.swarm.alive
    )
    return max(float((each - first).norm() / first.norm()) for each in others)


def normalized(shard: Shard) -> Task:
    layers = (nn.Linear(64, 16), nn.BatchNorm1d(16), nn.ReLU(), nn.Linear(16, 10))
    return replace(digits(shard), model=nn.Sequential(*layers))


@MODES
def test_the_run_ends_although_members_are_gone(mode: str, spread_max: float) -> None:
    simulation = Simulation(Scenario(mode=mode, steps=(100,), seconds=200.0, **SKEWED))
    for index in (3, 7):
        simulation.world.at(4.0, lambda index=index: simulation.nodes[index].stop(silent=True))  # type: ignore[misc]
    result = simulation.run()
    assert not result.failures
    assert result.nodes == SKEWED["nodes"] - 2
    assert spread(simulation) <= spread_max


@MODES
def test_a_swarm_at_rest_agrees_and_can_wake_again(mode: str, spread_max: float) -> None:
    simulation = Simulation(Scenario(mode=mode, seconds=100.0, **SKEWED))
    simulation.world.run(10.0)
    assert spread(simulation) > 0.04
    for node in simulation.swarm.alive:
        node.handle(Pause(True, PauseReason.WAITING))
    simulation.world.run(60.0)
    assert spread(simulation) <= spread_max

    messages = simulation.network.messages
    simulation.world.run(70.0)
    assert simulation.network.messages - messages < 10 * 10 * SKEWED["nodes"]
    steps = simulation.nodes[5].steps_done
    simulation.nodes[5].handle(Pause(False))
    simulation.world.run(80.0)
    assert simulation.nodes[5].steps_done > steps


@MODES
def test_members_serve_pooled_statistics(mode: str, spread_max: float) -> None:
    keys = SKEWED | {"nodes": 6, "hidden": (), "task": normalized}
    simulation = Simulation(Scenario(mode=mode, seconds=20.0, quiet_s=12.0, **keys))
    simulation.run()
    assert spread(simulation) <= spread_max


def test_a_member_that_trains_on_alone_returns_to_its_own_statistics() -> None:
    keys = SKEWED | {"nodes": 3, "hidden": (), "task": normalized}
    simulation = Simulation(Scenario(mode="models", seconds=60.0, **keys))
    simulation.world.run(10.0)
    assert simulation.nodes[0].statistics.values
    for index in (1, 2):
        simulation.nodes[index].stop(silent=True)
    simulation.world.run(30.0)
    assert not simulation.nodes[0].statistics.values


@pytest.mark.parametrize("ending", [{"steps": (100,)}, {"quiet_s": 180.0}], ids=["plan", "finish"])
def test_the_dead_author_of_the_last_round_is_replaced(ending, monkeypatch) -> None:
    simulation = Simulation(
        Scenario(mode="modest", seconds=200.0, **SKEWED | {"nodes": 6} | ending)
    )
    enter_round = ModestMode._enter_round

    def kill_author(mode, round_, *arguments):
        if round_.is_last and round_.aggregator != mode._me and len(simulation.swarm.alive) == 6:
            [author] = [node for node in simulation.swarm.alive if node.peer == round_.aggregator]
            author.stop(silent=True)
        enter_round(mode, round_, *arguments)

    monkeypatch.setattr(ModestMode, "_enter_round", kill_author)
    result = simulation.run()
    assert result.nodes == 5
    assert spread(simulation) == 0
    assert result.series[-1].accuracy_min > 0.5


def test_a_slow_member_does_not_train_on_alone() -> None:
    keys = SKEWED | {"nodes": 4, "steps": (300,), "slowness": (1, 1, 1, 4)}
    simulation = Simulation(Scenario(mode="models", seconds=200.0, **keys))
    assert not simulation.run().failures
    statuses = [status for _, status in simulation.swarm.statuses()]
    assert min(status.age for status in statuses) >= 300
    assert statuses[3].steps < 150


def test_a_short_plan_counts_in_full_although_the_model_is_older() -> None:
    keys = SKEWED | {"nodes": 3, "steps": (300, 300, 40), "slowness": (1, 1, 4)}
    simulation = Simulation(Scenario(mode="models", seconds=200.0, **keys))
    assert not simulation.run().failures
    assert simulation.swarm.steps(simulation.nodes[2]) == 40


def test_rounds_grow_while_merges_are_costly_and_harmless() -> None:
    def merges(**keys):
        scenario = Scenario(mode="models", nodes=3, alpha=0.0, hidden=(16,), seconds=30.0, **keys)
        result = run(replace(scenario, step_s=0.01, merge_s=0.1, evaluate_s=1e6))
        return result.merges / result.series[-1].steps

    assert merges(adapts_steps=True) < 0.8 * merges()


@pytest.mark.parametrize("mode", ["sparse", "models", "modest"])
def test_simulated_daemons_rest_at_a_plateau(mode: str, monkeypatch) -> None:
    monkeypatch.setattr(daemon, "PATIENCE_STEPS_MIN", 100)
    monkeypatch.setattr(plateau, "IMPROVEMENT_MIN", 10)  # This loss falls for minutes.
    keys = SKEWED | {"nodes": 3, "alpha": 0.0, "on_plateau": "auto"}
    simulation = Simulation(Scenario(mode=mode, seconds=100.0, **keys))
    simulation.world.run(40.0)
    steps = [node.steps_done for node in simulation.swarm.alive]
    simulation.world.run(60.0)
    assert [node.steps_done for node in simulation.swarm.alive] == steps
    assert min(steps) >= 100
    assert spread(simulation) <= 0.02


def test_a_member_that_was_paused_for_long_still_gets_the_last_model() -> None:
    simulation = Simulation(Scenario(mode="modest", seconds=200.0, **SKEWED | {"nodes": 4}))
    simulation.world.run(6.0)
    paused, *others = simulation.swarm.alive
    paused.handle(Pause(True))
    simulation.world.run(12.0)
    for node in others:
        node.handle(Pause(True, PauseReason.WAITING))
    simulation.world.run(120.0)
    assert not paused.core.status(120.0).may_end
    simulation.swarm.stop_training()
    simulation.world.run(130.0)
    assert spread(simulation) == 0


def test_hundreds_of_members_that_start_together_form_one_chain_of_small_rounds(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    rounds = defaultdict[int, set[Round]](set)
    enter = ModestMode._enter_round

    def record(mode: ModestMode, round_: Round, *others: Any) -> None:
        rounds[round_.number].add(round_)
        enter(mode, round_, *others)

    monkeypatch.setattr(ModestMode, "_enter_round", record)
    nodes = 300
    scenario = Scenario(
        mode="modest",
        nodes=nodes,
        seconds=22.0,
        hidden=(4,),
        step_s=1.0,
        local_steps=2,
        alpha=0.0,
        evaluate_s=1e6,
        test_samples=1,
    )
    Simulation(scenario).run()
    (fourth,) = rounds[4]
    assert nodes * fourth.share / NUM_POSITIONS < 3 * scenario.trainers


def test_hubs_without_data_pass_models_on() -> None:
    keys = SKEWED | {"nodes": 5, "topology": "star", "merge_tolerance": 0.0, "alpha": 0.0}
    simulation = Simulation(Scenario(mode="models", seconds=10.0, without_data=0.2, **keys))
    (hub,) = simulation.swarm.without_data
    points = {point.node: point for point in simulation.run().series[-1].nodes}
    assert simulation.swarm.links(hub) == 4
    assert points[hub].steps == 0
    assert points[hub].score.metric > 0.8


def test_fedavg_samples_its_clients_among_the_survivors() -> None:
    keys = SKEWED | {"nodes": 10, "seconds": 10.0, "baseline_lr_factors": (1.0,), "alpha": 0.0}
    whole = run(Scenario(baseline="fedavg", **keys))
    sampled = run(Scenario(baseline="fedavg(clients=2)", gone=0.5, gone_s=1.0, **keys))
    assert (sampled.nodes, 5 * sampled.bytes) == (5, whole.bytes)
    assert sampled.series[-1].accuracy_min > 0.8
    gossip = run(Scenario(baseline="dpsgd", gone=0.5, gone_s=1.0, **keys))
    assert gossip.nodes == 5
    assert gossip.series[-1].accuracy_min > 0.8
