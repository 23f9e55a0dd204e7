"""Show how a scenario divides its samples among the nodes (`simulate --show-split`)."""

from __future__ import annotations

from pathlib import Path
from statistics import mean, median
from typing import TYPE_CHECKING

from p2pnode.cli.render import (
    Screen,
    count,
    number,
)
from p2pnode.figures import COLORS, figure_axes

if TYPE_CHECKING:
    from p2pnode.simulations.scenarios.scenario import Scenario


BLOCKS = "▁▂▃▄▅▆▇█"  # A class's share of a node's samples. A missing class is a dot.
NODES_SHOWN = 40
CLASSES_SHOWN = 50
LEGEND_MAX = 20  # With more classes, the plot has no legend.


def show_split_table(screen: Screen, scenario: Scenario, plot: Path | None) -> None:
    """Print how the samples are divided among the nodes, and plot it if `plot` is given."""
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
    if plot is not None:
        _plot_split(plot, scenario, sizes, class_counts)


def _plot_split(
    plot: Path, scenario: Scenario, sizes: list[int], class_counts: list[dict[int, int]]
) -> None:
    """Plot one bar per node, with one color per class."""
    classes = sorted(set[int]().union(*class_counts))
    with figure_axes(plot, f"{scenario.name}: {scenario.task}", "node") as axes:
        from matplotlib import colormaps

        if not classes:
            axes.bar(range(len(sizes)), sizes, color=COLORS[0])
        bottoms = [0] * len(sizes)
        for index, label in enumerate(classes):
            heights = [counts.get(label, 0) for counts in class_counts]
            color = colormaps["turbo"]((index + 0.5) / len(classes))
            axes.bar(
                range(len(sizes)), heights, bottom=bottoms, color=color, label=str(label), width=0.9
            )
            bottoms = [low + height for low, height in zip(bottoms, heights, strict=True)]
        axes.set_ylabel("training samples")
        if 1 < len(classes) <= LEGEND_MAX:
            axes.legend(frameon=False, title="class", loc="center left", bbox_to_anchor=(1, 0.5))


def _blocks(counts: dict[int, int], classes: list[int]) -> str:
    largest = max(counts.values(), default=1)
    return "".join(
        BLOCKS[(counts[label] * len(BLOCKS) - 1) // largest] if label in counts else "·"
        for label in classes
    )
