"""Measures what happens to the shared model when members that have trained apart meet.

    python -m benchmarks meetings halves --task digits
    python -m benchmarks meetings late --apart 2 4 8 16 100

Real cores and learners run in virtual time. Prints means and standard errors over seeds, as rows of
the tables in benchmarks/reports/meetings.md.
"""

from __future__ import annotations

import argparse
import statistics
from collections.abc import Sequence

import torch

from p2pnode.protocols.ledger import settings
from p2pnode.tasks.digits import digits
from p2pnode.tasks.images import fashion_mnist
from tests.support.learning_swarm import LearningSwarm
from tests.support.meetings import HALVES, Halves, late_meeting, without_keep, worst_errors

TASKS = {"digits": digits, "fashion-mnist": fashion_mnist}
VARIANTS = ("apart", "default", "keep-0", "stopped", "stopped-keep-0")
MEETING_ROUNDS_MAX = 30  # Halves that have not merged by then are measured anyway.
SOON_ROUNDS = 3
LATER_ROUNDS = 25
# A conflict takes about ten rounds to resolve, and an overshoot shows within three.
LATE_ROUNDS = 14


def _accusations(swarm: LearningSwarm) -> int:
    return sum(len(member.ever_ignored) for member in swarm.members)


def _measure_halves(task: str, variant: str, rounds: int, seed: int) -> list[float]:
    """Return the accuracies of a member of the smaller half, and the last two columns."""
    halves = Halves(TASKS[task], seed=seed)
    swarm = halves.swarm
    member = HALVES[1][0]
    if variant.endswith("keep-0"):
        swarm.change_job = without_keep
    halves.train_apart(rounds)
    row = [halves.accuracies(HALVES[0][0])[0], halves.accuracies(member)[1]]
    compacted = min(each.status.compacted_entries for each in swarm.members)
    if variant.startswith("stopped"):
        halves.stopped = HALVES[1]
    if variant != "apart":
        swarm.heal()
        last_round = swarm[0].rounds + MEETING_ROUNDS_MAX
        swarm.run_until(lambda: halves.have_met or swarm[0].rounds >= last_round)
    for more in (SOON_ROUNDS, LATER_ROUNDS - SOON_ROUNDS):
        swarm.run_rounds(more)
        row += halves.accuracies(member)
    return [*row, _accusations(swarm), compacted]


def _measure_late(apart: int, together: int, seed: int) -> list[float]:
    """Return the worst member's error before the meeting, at its peak and at the end."""
    swarm = late_meeting(apart, together=together, seed=seed)
    before = max(member.score() for member in swarm.members)
    swarm.heal()
    errors = worst_errors(swarm, LATE_ROUNDS)
    return [before, max(errors), errors[-1], _accusations(swarm)]


def _print_row(title: object, runs: Sequence[Sequence[float]]) -> None:
    cells = []
    for values in zip(*runs, strict=True):
        error = statistics.stdev(values) / len(values) ** 0.5 if len(values) > 1 else 0.0
        cells.append(f"{statistics.mean(values):.3f} ± {error:.3f}")
    print(f"| {title} | {' | '.join(cells)} |", flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("experiment", choices=("halves", "late"))
    parser.add_argument("--seeds", type=int, nargs="+", default=(0, 1, 2))
    parser.add_argument("--task", choices=TASKS, default="digits")
    parser.add_argument("--variants", choices=VARIANTS, nargs="+", default=VARIANTS)
    parser.add_argument("--apart", type=int, nargs="+", default=(40,), help="rounds apart")
    parser.add_argument("--together", type=int, default=0, help="rounds before the partition")
    parser.add_argument("--merge-rounds", type=int, help="replaces MERGE_ROUNDS_MAX")
    arguments = parser.parse_args()
    torch.set_num_threads(1)
    if arguments.merge_rounds is not None:
        settings.MERGE_ROUNDS_MAX = arguments.merge_rounds

    seeds = arguments.seeds
    if arguments.experiment == "late":
        print("| rounds apart | before | peak | end | accusations |")
        for apart in arguments.apart:
            _print_row(apart, [_measure_late(apart, arguments.together, seed) for seed in seeds])
        return
    print(
        "| variant | before: 0-4 | 5-9 | soon: 0-4 | 5-9 | later: 0-4 | 5-9 | accusations | "
        "compacted |"
    )
    for apart in arguments.apart:
        for variant in arguments.variants:
            runs = [_measure_halves(arguments.task, variant, apart, seed) for seed in seeds]
            _print_row(variant, runs)


if __name__ == "__main__":
    main()
