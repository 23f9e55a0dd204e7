"""Do slow links, outages, late joins and pauses cost a swarm its model or its bandwidth?

    python -m tests.campaign [--seeds 300] [--first 0]

Real cores and learners run in virtual time, for 3 to 5 CPU seconds per seed. The exit status is 1
if a seed fails.
"""

from __future__ import annotations

import argparse
import sys
import time
from collections import Counter
from collections.abc import Sequence
from statistics import median

import torch

from tests.campaign.plan import draw
from tests.campaign.trial import Outcome, Trial


def _run(seed: int) -> Outcome:
    plan = draw(seed)
    print(f"seed {seed}: {plan}", flush=True)
    outcome = Trial(plan).run()
    print(f"  accuracy {100 * outcome.accuracy_change:+.1f}, bytes x {outcome.bytes_factor:.2f}")
    for check, detail in outcome.failures.items():
        print(f"  FAILED {check}: {detail}")
    return outcome


def _summarize(outcomes: Sequence[Outcome]) -> None:
    checks = Counter(check for outcome in outcomes for check in outcome.failures)
    for check, count in checks.most_common():
        print(f"  {check}: {count}")
    changes = [100 * outcome.accuracy_change for outcome in outcomes]
    factors = [outcome.bytes_factor for outcome in outcomes]
    print(f"accuracy, in points: median {median(changes):+.1f}, worst {min(changes):+.1f}")
    print(f"bytes: median x {median(factors):.2f}, worst x {max(factors):.2f}")
    print(f"{time.process_time() / len(outcomes):.1f} CPU seconds per seed")


def main() -> int:
    """Run the seeds that the arguments name, and return the exit status."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seeds", type=int, default=300, help="number of seeds")
    parser.add_argument("--first", type=int, default=0, help="the first seed")
    arguments = parser.parse_args()
    if arguments.seeds < 1:
        parser.error("--seeds must be positive")
    torch.set_num_threads(1)
    seeds = range(arguments.first, arguments.first + arguments.seeds)
    outcomes = {seed: _run(seed) for seed in seeds}
    failed = [seed for seed, outcome in outcomes.items() if outcome.failures]
    print(f"\n{len(failed)} of {len(seeds)} seeds failed", *failed)
    _summarize(list(outcomes.values()))
    return 1 if failed else 0


if __name__ == "__main__":
    sys.exit(main())
