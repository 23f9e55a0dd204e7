"""Compares merge rules when a partition heals, with all nodes stepping and merging in lockstep.

This is the setting of `partition_heal.toml` without a network. Two groups of five nodes, each with
its own initial weights, average within the group for 400 steps. Then all ten merge with all. Run
from the repository's root, with Fashion-MNIST in P2PNODE_DATA or an internet connection (48 runs of
20 CPU seconds each):

    python -m benchmarks lockstep [--seeds 0 1 2]

Stores the curves in lockstep.jsonl and prints the table. Models, data and tasks come from the
simulator. Runs that are already in the file are skipped.
"""

from __future__ import annotations

import argparse
import gc
from collections.abc import Sequence

from benchmarks import RESULTS, store
from p2pnode.protocols.encoding.tensors import State
from p2pnode.protocols.merging import rule_named
from p2pnode.protocols.merging.base import MergeRule
from p2pnode.simulations.environment.world import World
from p2pnode.simulations.scenarios.loading import load
from p2pnode.simulations.scenarios.scenario import Scenario
from p2pnode.simulations.training.learners import Learners

RESULTS_FILE = RESULTS / "lockstep.jsonl"
# steps
APART = 400
TOGETHER = 160
LOOKS = (*range(1, 61), 80, TOGETHER)  # steps after which accuracy is measured
CASES = {"all classes": "false", "five classes each": "true"}
RULES = (  # and the local model's share in a merge
    ("Mean", 0.5),
    ("Mean", 0.1),
    ("VarianceCorrected", 0.5),
    ("VarianceCorrected", 0.1),
    ("DecDiff", 0.1),
    ("AlignedDecDiff", 0.1),
    ("Adaptive", 0.1),
    ("none", 1.0),  # no further merges
)
# Case → rule and share → seed → accuracies, before and after `LOOKS`.
Curves = dict[str, dict[str, dict[str, list[float]]]]


class Lockstep:
    """Advances all nodes of a scenario synchronously."""

    def __init__(self, scenario: Scenario) -> None:
        """Start each node from its initial weights."""
        self._nodes = range(scenario.nodes)
        self._learners = Learners(scenario, World(scenario.seed), scenario.nodes)
        self.islands = [
            [other for other in self._nodes if scenario.island(other) == scenario.island(member)]
            for member in self._nodes
        ]
        self.all_peers = [list(self._nodes) for _ in self._nodes]

    def step(self, rule: MergeRule | None, share: float, groups: Sequence[Sequence[int]]) -> None:
        """Train all nodes, then merge within each group. The local model has weight `share`."""
        fleet = self._learners.fleet
        for node in self._nodes:
            fleet.enqueue(node, 1)
        for node in self._nodes:
            fleet.trained(node)
        if rule is None:
            return
        before = self.models()
        for node in self._nodes:
            others = [(1.0, before[other]) for other in groups[node] if other != node]
            fleet.put(
                node,
                rule.merge(
                    self._learners.schema, before[node], len(others) * share / (1 - share), others
                ),
            )

    def models(self) -> list[State]:
        """Return copies of all models."""
        return [
            {name: value.clone() for name, value in self._learners.fleet.row(node).items()}
            for node in self._nodes
        ]

    def accuracy(self) -> float:
        """Return the mean test accuracy over nodes."""
        found = self._learners.accuracies([self._learners.fleet.row(node) for node in self._nodes])
        return round(sum(found) / len(found), 4)


def curve(case: str, rule: str, share: float, seed: int) -> list[float]:
    """Return the accuracies of one run."""
    swarm = Lockstep(load("partition_heal", [f"disjoint_classes={CASES[case]}"], seed))
    for _ in range(APART):
        swarm.step(rule_named("Mean"), 1 / 5, swarm.islands)
    found = [swarm.accuracy()]
    for step in range(1, TOGETHER + 1):
        swarm.step(None if rule == "none" else rule_named(rule), share, swarm.all_peers)
        if step in LOOKS:
            found.append(swarm.accuracy())
    return found


def table(curves: Curves) -> str:
    """Return the means over seeds as Markdown."""
    cases = (f"{case}: before | worst of 20 | worst of 60 | +40 | +160" for case in CASES)
    lines = ["| merge | own share | " + " | ".join(cases) + " |"]
    lines.append("|---" * (2 + 5 * len(CASES)) + "|")
    for rule, share in RULES:
        cells = []
        for case in CASES:
            runs = list(curves.get(case, {}).get(f"{rule} {share:g}", {}).values())
            figures = [
                (curve[0], min(curve[1:21]), min(curve[1:61]), curve[40], curve[-1])
                for curve in runs
            ]
            cells += (
                [f"{sum(column) / len(figures):.3f}" for column in zip(*figures, strict=True)]
                if figures
                else [""] * 5
            )
        lines.append(f"| `{rule}` | {share:g} | " + " | ".join(cells) + " |")
    return "\n".join(lines)


def read_curves() -> Curves:
    """Return the stored curves."""
    curves: Curves = {}
    for run in store.read(RESULTS_FILE):
        by_seed = curves.setdefault(run["data"], {}).setdefault(run["rule"], {})
        by_seed[str(run["seed"])] = run["curve"]
    return curves


def main() -> None:
    """Do the missing runs, then print the table."""
    parser = argparse.ArgumentParser()
    parser.add_argument("--seeds", type=int, nargs="+", default=[0, 1, 2])
    given = parser.parse_args()
    for seed in given.seeds:
        for case in CASES:
            for rule, share in RULES:
                key = {"data": case, "rule": f"{rule} {share:g}"}
                if str(seed) not in read_curves().get(case, {}).get(key["rule"], {}):
                    found = {"seed": seed, "curve": curve(case, rule, share, seed)}
                    store.add(RESULTS_FILE, key | found, case=list(key))
                    gc.collect()  # a run's data takes a gigabyte and has reference cycles
    print(table(read_curves()))


if __name__ == "__main__":
    main()
