"""Measures how fast a swarm in `sparse` mode learns when its members' uplinks are slow.

    python -m benchmarks.measure_slow_links --kbit 64 --members 8 --seeds 1 2 3

The swarm trains 100,180 parameters on Fashion-MNIST in the simulator, with default settings. One
update of each member would then take 10 s at 64 kbit/s, and a round takes 3 s. The program prints
the rows of the table in benchmarks/reports/sparse-updates.md. It also runs on earlier commits.
"""

from __future__ import annotations

import argparse
import gc
from statistics import mean

from p2pnode.simulations.scenarios.scenario import Scenario
from p2pnode.simulations.simulation import Simulation

NEVER_S = 1e6
MARKS_S = (15, 30, 45, 60)


def measure(*, kbit: float, members: int, latency_ms: float, seed: int) -> list[float]:
    """Return the mean accuracy at each of `MARKS_S`, and the megabytes that a member has sent.

    Raises:
        RuntimeError: The swarm has violated an invariant.
    """
    simulation = Simulation(
        Scenario(
            task="fashion-mnist",
            nodes=members,
            seed=seed,
            alpha=0.3,
            hidden=(126,),
            lr=0.01,
            momentum=0.9,
            batch_size=16,
            test_samples=2000,
            step_s=0.1,
            bandwidth_mbit=kbit / 1000,
            latency_ms_min=latency_ms,
            latency_ms_max=latency_ms,
            seconds=NEVER_S,
            evaluate_s=NEVER_S,
            checkpoint_every_s=0.0,
        )
    )
    gc.freeze()  # Otherwise each full collection scans all of torch's objects.
    accuracies = []
    for mark_s in MARKS_S:
        simulation.world.run(mark_s)
        models = [node.model() for node in simulation.swarm.alive]
        accuracies.append(mean(simulation.learners.accuracies(models)))
    if violations := simulation.checks.violation_messages:
        raise RuntimeError(f"the swarm has violated an invariant: {violations[0]}")
    return [*accuracies, simulation.network.bytes / members / 1e6]


def _print_row(title: str, values: list[float]) -> None:
    print(f"| {title} | {' | '.join(f'{value:.3f}' for value in values)} |", flush=True)


def main() -> None:
    """Print one row per seed, and their mean."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--kbit", type=float, default=64.0, help="each member's upload bandwidth")
    parser.add_argument("--members", type=int, default=8)
    parser.add_argument("--latency-ms", type=float, default=50.0)
    parser.add_argument("--seeds", type=int, nargs="+", default=[1, 2, 3])
    args = parser.parse_args()

    print(f"| seed | {' | '.join(f'{mark_s} s' for mark_s in MARKS_S)} | MB sent |")
    rows = []
    for seed in args.seeds:
        row = measure(kbit=args.kbit, members=args.members, latency_ms=args.latency_ms, seed=seed)
        rows.append(row)
        _print_row(str(seed), row)
    _print_row("mean", [mean(column) for column in zip(*rows, strict=True)])


if __name__ == "__main__":
    main()
