"""Do faults cost a swarm its model or its bandwidth? Real cores and learners run in virtual time.

    python -m tests.campaign [--seeds 300] [--first 0] [--only KIND]

In turn, seeds draw faults of the `links`, of unlike daemons (`members`), and of `scripts` that call
`join`. With `--only gradients`, those scripts share their gradients. With `--only aggregation`,
those daemons add their updates up in the network, and with `--only reboot`, one reboots without
peers. With `--only damage`, the scripts find a file of their data directory flipped, truncated or
removed, after a reboot or before a requeue. A seed takes 5 to 40 CPU seconds. The exit status is 1
if a seed fails.
"""

import argparse
import sys
import time
from collections import Counter
from collections.abc import Sequence
from functools import cache
from statistics import median

import torch

from tests.campaign.links import plan as links_plan
from tests.campaign.links import trial as links_trial
from tests.campaign.members import plan as members_plan
from tests.campaign.members import trial as members_trial
from tests.campaign.scripts import plan as scripts_plan
from tests.campaign.scripts import trial as scripts_trial

Outcome = links_trial.Outcome | members_trial.Outcome
DRAWS = {
    "links": links_plan.draw,
    "members": members_plan.draw,
    "aggregation": members_plan.draw_with_aggregation,
    "reboot": members_plan.draw_with_lone_reboot,
    "scripts": scripts_plan.draw,
    "gradients": scripts_plan.draw_with_gradients,
    "damage": scripts_plan.draw_with_damage,
}

IN_TURN = ("links", "members", "scripts")


@cache  # Some seeds draw the same plan.
def _outcome_of(plan: links_plan.Plan | members_plan.Plan | scripts_plan.Plan) -> Outcome:
    if isinstance(plan, scripts_plan.Plan):
        return scripts_trial.Trial(plan).run()
    if isinstance(plan, links_plan.Plan):
        return links_trial.Trial(plan).run()
    return members_trial.Trial(plan).run()


def _incidents_of(outcome: Outcome) -> Sequence[scripts_trial.Incident]:
    return outcome.incidents if isinstance(outcome, scripts_trial.Outcome) else ()


def _run(seed: int, kind: str) -> Outcome:
    plan = DRAWS[kind](seed)
    print(f"seed {seed}, {kind}: {plan}", flush=True)
    outcome = _outcome_of(plan)
    print(f"  accuracy {100 * outcome.accuracy_change:+.1f}")
    for incident in _incidents_of(outcome):
        print(f"  {incident}")
    for check, detail in outcome.failures.items():
        print(f"  FAILED {check}: {detail}")
    return outcome


def _summarize(outcomes: Sequence[Outcome]) -> None:
    checks = Counter(str(check) for outcome in outcomes for check in outcome.failures)
    for check, count in checks.most_common():
        print(f"  {check}: {count}")
    changes = [100 * outcome.accuracy_change for outcome in outcomes]
    print(f"accuracy, in points: median {median(changes):+.1f}, worst {min(changes):+.1f}")
    if factors := [each.bytes_factor for each in outcomes if isinstance(each, links_trial.Outcome)]:
        print(f"bytes: median x {median(factors):.2f}, worst x {max(factors):.2f}")
    hits = Counter(each.hit.kind for outcome in outcomes for each in _incidents_of(outcome))
    for kind, count in sorted(hits.items()):
        print(f"damaged {kind}: {count}")
    print(f"{time.process_time() / len(outcomes):.1f} CPU seconds per seed")


def main() -> int:
    """Run the seeds that the arguments name, and return the exit status."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seeds", type=int, default=300, help="number of seeds")
    parser.add_argument("--first", type=int, default=0, help="the first seed")
    parser.add_argument("--only", choices=list(DRAWS), help="for all seeds")
    arguments = parser.parse_args()
    if arguments.seeds < 1:
        parser.error("--seeds must be positive")
    torch.set_num_threads(1)
    seeds = range(arguments.first, arguments.first + arguments.seeds)
    outcomes = {seed: _run(seed, arguments.only or IN_TURN[seed % len(IN_TURN)]) for seed in seeds}
    failed = [seed for seed, outcome in outcomes.items() if outcome.failures]
    print(f"\n{len(failed)} of {len(seeds)} seeds failed", *failed)
    _summarize(list(outcomes.values()))
    return 1 if failed else 0


if __name__ == "__main__":
    sys.exit(main())
