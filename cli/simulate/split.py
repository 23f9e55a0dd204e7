"""Show how a scenario divides its samples among the nodes (`simulate --show-split`)."""

from statistics import mean, median
from typing import TYPE_CHECKING

from p2pnode.cli.render import Screen, count, number

if TYPE_CHECKING:
    from p2pnode.simulations.scenarios.scenario import Scenario


BLOCKS = "▁▂▃▄▅▆▇█"  # A class's share of a node's samples. A missing class is a dot.
NODES_SHOWN = 40
CLASSES_SHOWN = 50


def show_split_table(screen: Screen, scenario: Scenario) -> None:
    """Print how the samples are divided among the nodes."""
    from p2pnode.simulations.environment.world import World
    from p2pnode.simulations.training.learners import Learners

    learners = Learners(scenario, World(scenario.seed), scenario.nodes)
    sizes = [learners.samples(node) for node in range(scenario.nodes)]
    class_counts = [learners.classes(node) for node in range(scenario.nodes)]
    classes = sorted(set[int]().union(*class_counts))
    if screen.as_json:
        nodes = [
            {"samples": samples, "classes": counts}
            for samples, counts in zip(sizes, class_counts, strict=True)
        ]
        screen.document(
            {
                "scenario": scenario.name,
                "seed": scenario.seed,
                "split": scenario.split,
                "nodes": nodes,
            }
        )
    else:
        shown = classes[:CLASSES_SHOWN]
        title = f"classes {shown[0]} to {shown[-1]}" if shown else "classes unknown"
        rows = [
            (f"n{node}", count(sizes[node]), _blocks(counts, shown))
            for node, counts in enumerate(class_counts[:NODES_SHOWN])
        ]
        screen.show_table(("node", "samples", title), rows)
        class_summary = (
            f", {number(mean(map(len, class_counts)), 1)} of {len(classes)} classes on average"
            if classes
            else ""
        )
        screen.text(
            f"{count(len(sizes))} nodes with {count(min(sizes))} to {count(max(sizes))} samples "
            f"(median {median(sizes):g}){class_summary}"
        )


def _blocks(counts: dict[int, int], classes: list[int]) -> str:
    largest = max(counts.values(), default=1)
    return "".join(
        BLOCKS[(counts[label] * len(BLOCKS) - 1) // largest] if label in counts else "·"
        for label in classes
    )
