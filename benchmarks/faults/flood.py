"""Measures the accuracy lost to a Sybil attack, with and without banning the attacker.

    python -m benchmarks flood --names 0 20 100 --seeds 2

Six simulated members learn digits in `sparse` mode. One publishes the opposite of its updates, and
repeats each entry under `--names` identities that it has invited. Prints the honest members' mean
accuracy at the end, without a ban and with one ban of the attacker early in the run.
"""

from __future__ import annotations

import argparse
from itertools import product
from statistics import mean

from p2pnode.simulations.scenarios.loading import build
from p2pnode.simulations.scenarios.scenario import Scenario
from p2pnode.simulations.simulation import run

BAN_ENTRIES = 3  # The attacker's own entries before it is banned.
SWARM = {
    "mode": "sparse",
    "nodes": 6,
    "same_init": True,
    "local_steps": 10,
    "step_s": 0.04,
    "lr": 0.05,
    "momentum": 0.9,
    "seconds": 20.0,
    "evaluate_s": 20.0,
    "quiet_s": 4.0,
    "invited": True,
}


def flood(names: int, *, is_banned: bool, seed: int, hidden: int) -> Scenario:
    """Return the scenario in which one attacker has `names` further identities."""
    attack = {"poisoners": 1, "names": names, "names_invited": bool(names)}
    return build(
        {
            **SWARM,
            **attack,
            "ban_entries": BAN_ENTRIES * is_banned,
            "hidden": [hidden],
            "seed": seed,
        }
    )


def main() -> None:
    """Print one line for each number of names, with and without a ban."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--names", type=int, nargs="+", default=[0, 20, 100])
    parser.add_argument("--seeds", type=int, default=2)
    parser.add_argument("--hidden", type=int, default=64)
    arguments = parser.parse_args()
    seeds = range(1, 1 + arguments.seeds)
    honest = [run(build({**SWARM, "hidden": [arguments.hidden], "seed": seed})) for seed in seeds]
    print(f"no attacker: {mean(result.series[-1].accuracy_mean for result in honest):.3f}")
    for names, is_banned in product(arguments.names, (False, True)):
        results = [
            run(flood(names, is_banned=is_banned, seed=seed, hidden=arguments.hidden))
            for seed in seeds
        ]
        accuracy = mean(result.series[-1].accuracy_mean for result in results)
        violations = [violation.kind.name for result in results for violation in result.violations]
        ban = "one ban" if is_banned else "no ban"
        print(f"{names} names, {ban}: {accuracy:.3f}, violations: {violations}", flush=True)


if __name__ == "__main__":
    main()
