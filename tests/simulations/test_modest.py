"""MoDeST in simulated swarms: learning, idle nodes, crashes and attackers."""

import random
from collections.abc import Callable
from typing import Any

import pytest

from p2pnode.protocols.core.status import Participation
from p2pnode.protocols.gossip.mode import GossipStatus
from p2pnode.protocols.gossip.rounds import Phase
from p2pnode.protocols.modest.mode import ModestMode
from p2pnode.protocols.modest.round_state import RoundState
from p2pnode.simulations.result import Result
from p2pnode.simulations.scenarios.loading import build
from p2pnode.simulations.simulation import run
from tests.fuzzer.checked import CheckedSimulation

BEHIND = 3  # rounds; a node finishes its training before it catches up
DIGITS = {
    "mode": "modest",
    "task": "digits",
    "alpha": 0.5,
    "trainers": 10,
    "local_steps": 10,
    "encoding": "int8",
    "step_s": 0.1,
    "target_accuracy": 0.8,
}


def parts(simulation: CheckedSimulation) -> list[Participation]:
    """Return each running node's activity so far."""
    found = [seen.of(GossipStatus) for _, seen in simulation.swarm.statuses()]
    return [
        status.participation
        for status in found
        if status is not None and status.participation is not None
    ]


def of(**changes: Any) -> Result:
    """Run `DIGITS` with changes."""
    return run(build(DIGITS | changes))


@pytest.mark.long
def test_swarm_learns_while_most_nodes_are_idle() -> None:
    """The run has about 30 rounds, because a node keeps its initial model until it is drawn.

    The draw depends on the weights' digest, so it differs between processors despite the seed.
    """
    scenario = build(DIGITS | {"nodes": 16, "trainers": 4, "seconds": 60, "evaluate_s": 60})
    simulation = CheckedSimulation(scenario)
    result = simulation.run()
    assert not result.failures
    assert result.series[-1].accuracy_min > 0.9
    every = parts(simulation)
    rounds = max(status.round for status in every)
    assert max(status.trained for status in every) < rounds, "nobody trains all the time"
    assert sum(status.trained for status in every) < rounds * 16 / 2, "and most rest in most rounds"


@pytest.mark.quality
@pytest.mark.parametrize("seed", [3, 4, 7, 8, 9])
def test_single_class_nodes_converge(seed: int) -> None:
    """Other nodes' progress looks like a regression on local data.

    Two nodes train in each round. Alone, each classifies about half of the points correctly.
    """
    task = {
        "task": "tests.support.tasks:make_task",
        "alpha": 0,
        "local_steps": 5,
        "step_s": 0.02,
        "cycle_s": 0.5,
    }
    changes = {
        "nodes": 4,
        "trainers": 2,
        "seconds": 60,
        "evaluate_s": 5,
        "target_accuracy": 0,
        **task,
    }
    simulation = CheckedSimulation(build(DIGITS | changes | {"seed": seed}))
    series = simulation.run().series
    rounds = [status.round for status in parts(simulation)]
    assert max(rounds) - min(rounds) <= BEHIND, "nobody goes on alone"
    late = [point.accuracy_mean for point in series[len(series) // 2 :]]
    assert sum(late) / len(late) > 0.8, (
        "it goes up and down, since one class may train for some rounds"
    )


PHASES: dict[str, Callable[[ModestMode, RoundState], bool]] = {
    "drawn": lambda mode, state: state.is_trainer and mode._local.base != state.round.base,
    "training": lambda mode, state: mode._local.job is Phase.TRAINING,
    "sending": lambda mode, state: (
        state.is_trainer
        and not state.is_aggregator
        and mode._local.is_trained
        and state.result is None
    ),
    "aggregating": lambda mode, state: (
        state.is_aggregator and mode._local.is_trained and state.result is None
    ),
    "handing on": lambda mode, state: state.is_aggregator and state.result is not None,
}


@pytest.mark.quality
@pytest.mark.parametrize("phase", PHASES)
def test_node_recovers_from_power_loss_in_any_phase(phase: str) -> None:
    """Nodes lose power in turn, each in the given phase, as soon as rounds have resumed.

    All nodes end in the same round.
    """
    changes = {
        "nodes": 8,
        "trainers": 3,
        "seconds": 40,
        "evaluate_s": 40,
        "cycle_s": 0.5,
        "target_accuracy": 0,
        "checkpoint_every_s": 4,
    }
    simulation = CheckedSimulation(build(DIGITS | changes))
    killed = dict[int, int]()  # The round in which each node lost power.
    randomness = random.Random(1)

    def newest() -> int:
        return max(status.round for status in parts(simulation))

    def watch(_: CheckedSimulation) -> None:
        now = simulation.world.now
        present = newest()
        if not 6 < now < 30 or present <= max(killed.values(), default=0):
            return
        for node, _ in simulation.swarm.statuses():
            mode = node.core.mode(ModestMode)
            if (
                mode is not None
                and mode.current_round is not None
                and node.index not in killed
                and PHASES[phase](mode, mode.current_round)
            ):
                killed[node.index] = present
                node.disk.crash(randomness, torn=False)
                simulation.swarm.stop_node(node.index, now + 1.5, silent=True)
                return

    result = simulation.run(watch=watch)
    assert len(killed) >= 4, "else rounds stood still for more than six seconds"
    assert not result.failures
    assert newest() > max(killed.values())
    every = [status.round for status in parts(simulation)]
    assert len(every) == 8
    assert max(every) - min(every) <= BEHIND


@pytest.mark.quality
def test_survivors_keep_accuracy_after_most_nodes_are_lost() -> None:
    """From second 30, ten nodes vanish per minute until 12 of 20 are gone."""
    changes = {"nodes": 20, "trainers": 5, "seconds": 130, "evaluate_s": 130, "cycle_s": 4}
    quiet = of(**changes)
    crashed = of(**changes, gone=0.6, gone_s=30, gone_per_minute=10)
    assert crashed.injected_faults["vanish"] == 12
    assert not quiet.failures + crashed.failures
    lost = quiet.series[-1].accuracy_mean - crashed.series[-1].accuracy_mean
    assert lost < 0.03, "of one seed"


@pytest.mark.quality
@pytest.mark.parametrize("attack", ["zeros", "flip"])
def test_tolerates_attackers_among_trainers_and_aggregators(attack: str) -> None:
    """Two of twenty nodes send crafted models, as trainers and as aggregators."""
    result = of(
        nodes=20,
        trainers=6,
        seconds=30,
        evaluate_s=30,
        alpha=0.3,
        cycle_s=0,
        attack=attack,
        attackers=0.1,
    )
    assert not result.failures, "0.8 is reached; without them 0.93"
