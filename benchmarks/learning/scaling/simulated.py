"""Trains a swarm in the simulator: real cores and the daemon's learner, with default settings."""

from __future__ import annotations

import gc
import math
from collections.abc import Callable
from functools import partial
from statistics import mean

from benchmarks.learning.scaling.results import Result, Run, Score, curve_steps
from benchmarks.learning.scaling.workloads import WORKLOADS
from p2pnode.learning.sparse import SparseLearner
from p2pnode.protocols.api.events import Pause
from p2pnode.protocols.wire.limits import LAPTOP
from p2pnode.simulations.scenarios.scenario import Scenario
from p2pnode.simulations.simulation import Simulation
from p2pnode.simulations.swarm.node import SimulatedNode
from p2pnode.simulations.training.sparse import SparseLedgerModel

STEP_S = 0.05
ROUND_STEPS = 30  # The unit of delays. The swarm chooses the actual length of its rounds.
# Nodes take a much longer latency for congestion, so steps get faster for longer delays.
LATENCY_S_MAX = 1.5
NEVER_S = 1e6
DEFAULT_KBIT = 100_000
JOIN_S = 5.0  # Time for the overlay to form, in addition to `JOIN_LATENCIES`.
JOIN_LATENCIES = 20
# A run is stuck if it takes this many times as long as its steps, and this much more.
STUCK_FACTOR = 3
STUCK_S = 90.0

TIMED_TASK = "fashion-mnist"
TARGET_ACCURACY = 0.75
TIMED_S_MAX = 120
TIMED_NODES = 10  # Number of nodes whose models are evaluated, once per second.


def train(run: Run) -> Result:
    """Train a swarm in the simulator, and evaluate the shared model that it ends with.

    Raises:
        RuntimeError: The swarm is stuck.
    """
    workload = WORKLOADS[run.workload]
    latency_steps = run.delay * ROUND_STEPS / _mean_hops(run.members)
    step_s = min(STEP_S, LATENCY_S_MAX / max(1, latency_steps))
    latency_s = latency_steps * step_s
    simulation = Simulation(
        Scenario(
            task=partial(workload.task, steps=run.steps),  # type: ignore[arg-type]
            nodes=run.members,
            seed=run.seed,
            alpha=run.alpha,
            step_s=step_s,
            speed_spread=run.spread,
            latency_ms_min=1000 * latency_s,
            latency_ms_max=1000 * latency_s,
            bandwidth_mbit=(run.kbit or DEFAULT_KBIT) / 1000,
            start_s=0.0,
            seconds=NEVER_S,
            evaluate_s=NEVER_S,
            checkpoint_every_s=0.0,
        )
    )
    gc.freeze()  # Otherwise each full collection scans all of torch's objects.
    _start_together(simulation, join_s=JOIN_S + JOIN_LATENCIES * latency_s)
    members = [_model_of(node) for node in simulation.nodes.values()]
    learners = [member.learner for member in members]
    for learner in learners:
        _finish_after(simulation, learner, run.steps)
        if run.unfiltered:
            learner.check_outliers = lambda loss, authors: None  # type: ignore[method-assign]
    deadline = simulation.world.now + STUCK_FACTOR * run.steps * step_s + STUCK_S
    run_until = partial(_run_until, simulation, deadline)

    curve = []
    for steps in curve_steps(run):
        run_until(lambda steps=steps: mean(member.local.steps for member in members) >= steps)
        curve.append((steps, *workload.score(members[0].state())))
    run_until(lambda: all(_is_done(learner, run.steps) for learner in learners))
    simulation.swarm.pause()
    run_until(lambda: len({learner.model.digest for learner in learners}) == 1)

    # Members have equal sums now, but those that ignore a peer have models of their own.
    ignoring = [member for member in members if member.ignored_members]
    scores = [workload.score(member.state()) for member in (members if ignoring else members[:1])]
    score = Score(*map(mean, zip(*scores, strict=True)))
    updates = sum(learners[0].model.counts.values()) / learners[0].model.code.slices
    return Result(
        score=score,
        received_mb=simulation.network.bytes / run.members / 1e6,
        curve=[*curve, (run.steps, *score)],
        details={"round_steps": run.members * run.steps / updates, "ignoring": len(ignoring)},
    )


def time_to_accuracy(run: Run) -> Result:
    """Measure the virtual seconds until a swarm reaches 75 % on Fashion-MNIST.

    The time includes joining, and is infinite if the target is not reached. The loss is not
    measured.
    """
    simulation = Simulation(
        Scenario(
            task=TIMED_TASK,
            nodes=run.members,
            seed=run.seed,
            alpha=run.alpha,
            hidden=(126,),
            lr=0.01,
            momentum=0.9,
            batch_size=16,
            test_samples=500,
            step_s=0.1,
            bandwidth_mbit=(run.kbit or DEFAULT_KBIT) / 1000,
            seconds=NEVER_S,
            evaluate_s=NEVER_S,
            checkpoint_every_s=0.0,
        )
    )
    gc.freeze()
    details = {"seconds": math.inf}
    for second in range(1, TIMED_S_MAX + 1):
        simulation.world.run(second)
        models = [node.model() for node in simulation.swarm.alive[:TIMED_NODES]]
        accuracy = mean(simulation.learners.accuracies(models))
        if accuracy >= TARGET_ACCURACY:
            details["seconds"] = second
            break
    return Result(
        score=Score(math.nan, accuracy),
        received_mb=simulation.network.bytes / run.members / 1e6,
        details=details,
    )


def _mean_hops(members: int) -> float:
    """Estimate the links between two members: one to a neighbor, and two to all others."""
    peers = max(1, members - 1)
    return 2 - min(peers, LAPTOP.active_view_max) / peers


def _start_together(simulation: Simulation, join_s: float) -> None:
    """Let the overlay form without training. Then start all members within one round."""
    world = simulation.world
    simulation.swarm.quiet_at = 0.0  # Nodes that start from now on are paused.
    world.run(join_s)
    simulation.swarm.quiet_at = math.inf
    round_s = ROUND_STEPS * simulation.scenario.step_s
    offsets = world.randomness("offsets")
    for node in simulation.nodes.values():
        world.after(offsets.uniform(0, round_s), partial(node.handle, Pause(False)))


def _model_of(node: SimulatedNode) -> SparseLedgerModel:
    assert node.ledger_jobs is not None
    assert isinstance(node.ledger_jobs.model, SparseLedgerModel)
    return node.ledger_jobs.model


def _finish_after(simulation: Simulation, learner: SparseLearner, steps: int) -> None:
    """End a member's training. Its last job may exceed `steps`, but at a learning rate of zero."""
    if learner.host.steps >= steps:
        learner.finish({})  # The host stays active, so the learner reads its weights.
    else:
        check = partial(_finish_after, simulation, learner, steps)
        simulation.world.after(simulation.scenario.step_s, check)


def _is_done(learner: SparseLearner, steps: int) -> bool:
    """A member that ignores all its peers never publishes its remainder."""
    return learner.has_finished or (learner.outliers.is_isolated and learner.host.steps >= steps)


def _run_until(simulation: Simulation, deadline: float, is_done: Callable[[], bool]) -> None:
    world = simulation.world
    while not is_done():
        if world.now > deadline:
            raise RuntimeError(f"the swarm is stuck after {world.now:.0f} virtual seconds")
        world.run(world.now + simulation.scenario.step_s)
