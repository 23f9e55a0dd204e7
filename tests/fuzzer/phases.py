"""Take real cores through the phases of a run, with scripts that only count their steps.

Usage: `python -m tests.fuzzer.phases [--seeds 300] [--first 1]`.

All members that are up must reach an end (L3), and those that name each other there must hold one
sum (S12). The exit status is 1 if a seed has failed, or a transition or a reason was never reached.
"""

import argparse
import math
import random
import sys
from collections.abc import Callable, Iterable
from unittest.mock import patch

from p2pnode.protocols.api import phases
from p2pnode.protocols.api.events import EndRun
from p2pnode.protocols.api.phases import Condition, EndReason, Phase, Transition
from tests.support.planned_loops import Loop, count_sums, planned_swarm
from tests.support.swarm import Swarm

PLAN = 24
PATIENCE_S = 4.0
ENDS = (Phase.OVER, Phase.DESERTED)


def find_unreached(seeds: Iterable[int]) -> set[Transition | EndReason]:
    """Run the seeds, and return what none has reached. Raises `AssertionError` if one fails."""
    unreached = {*phases.TRANSITIONS, *EndReason}

    def find_transition(phase: Phase, holds: Callable[[Condition], bool]) -> Transition | None:
        transition = phases.find_transition(phase, holds)
        unreached.discard(transition)
        return transition

    with patch("p2pnode.protocols.rounds.planned.mode.find_transition", find_transition):
        for seed in seeds:
            try:
                swarm = _run(random.Random(seed))
            except AssertionError as error:
                error.add_note(f"seed {seed}")
                raise
            unreached -= {loop.pace.end_reason for loop in swarm.members}
    return unreached


def _run(rng: random.Random) -> Swarm:
    is_planned = rng.random() < 0.9
    trainers = [_draw_script(rng) if is_planned else Loop(plan=0) for _ in range(rng.randint(1, 3))]
    loops = [*trainers, Loop(plan=0, trains=False)]
    swarm = planned_swarm(loops, min_members=1, patience_s=PATIENCE_S, is_closed=True)
    swarm.run(1)
    if is_planned:
        for _ in range(rng.randint(0, 3)):
            _reboot(swarm, rng.sample(trainers, rng.randint(1, len(trainers))), rng)
    else:
        loops[0].post(EndRun())
    swarm.run_until(lambda: all(loop.pace.phase in ENDS for loop in loops), 300)
    swarm.run(1)
    for loop in loops:
        if loop.pace.phase is Phase.OVER:
            assert count_sums(swarm, *(loop.view.keys() - loop.lacked)) == 1
    return swarm


def _draw_script(rng: random.Random) -> Loop:
    total = rng.choice((PLAN, PLAN, PLAN // 2, 2 * PLAN))
    return Loop(plan=PLAN, total=total, budget=rng.choice((math.inf, math.inf, PLAN // 3)))


def _reboot(swarm: Swarm, victims: list[Loop], rng: random.Random) -> None:
    swarm.run(rng.uniform(0, 4))
    for loop in victims:
        loop.save()
        swarm.stop(loop.number)
    swarm.run(rng.uniform(0, 3 * PATIENCE_S))
    for loop in victims:
        loop.resume(skips=rng.random() < 0.5)


def main() -> int:
    """Run the seeds that the arguments name, and return the exit status."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seeds", type=int, default=300, help="number of seeds")
    parser.add_argument("--first", type=int, default=1, help="the first seed")
    arguments = parser.parse_args()
    unreached = find_unreached(range(arguments.first, arguments.first + arguments.seeds))
    print(f"all seeds passed; not reached: {unreached or 'nothing'}")
    return 1 if unreached else 0


if __name__ == "__main__":
    sys.exit(main())
