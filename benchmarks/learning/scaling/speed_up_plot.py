"""Draws the README's plot from the stored results: `python -m benchmarks page`."""

from __future__ import annotations

import math
from dataclasses import dataclass
from pathlib import Path
from statistics import mean, stdev

from matplotlib.axes import Axes
from matplotlib.figure import Figure

from benchmarks import ROOT
from benchmarks.learning.scaling.report import PLOTTED_DELAY, speed_up
from benchmarks.learning.scaling.results import Method, Results, Run
from benchmarks.learning.scaling.workloads import WORKLOADS

PLOT_FILE = ROOT / "docs/images/speed-up.png"
SEEDS = (1, 2, 3)
ALONE_COLOR = "#b6bec8"
TOGETHER_COLOR = "#2563c9"


@dataclass(frozen=True, slots=True, kw_only=True)
class Panel:
    """The runs of one bar chart."""

    title: str
    workload: str
    method: Method
    members: tuple[int, ...]
    delay: float = 0.0

    def run(self, members: int, seed: int) -> Run:
        """Return the key of one stored result."""
        return Run(
            workload=self.workload,
            steps=WORKLOADS[self.workload].steps,
            method=self.method,
            delay=self.delay,
            members=members,
            seed=seed,
        )


PANELS = (
    Panel(
        title="Small CNN, real processes", workload="cnn", method=Method.PROCESSES, members=(2, 4)
    ),
    Panel(
        title="Tiny GPT, simulated network",
        workload="gpt",
        method=Method.SIMULATED,
        members=(2, 4, 8, 16),
        delay=PLOTTED_DELAY,
    ),
)


def plot(results: Results, path: Path) -> None:
    """Plot the mean speed-up and its standard error against the number of members."""
    figure = Figure(figsize=(8, 3), layout="constrained")
    widths = [1 + len(panel.members) for panel in PANELS]
    all_axes = figure.subplots(ncols=len(PANELS), sharey=True, width_ratios=widths)
    for axes, panel in zip(all_axes, PANELS, strict=True):
        _draw_panel(axes, panel, results)
    all_axes[0].set_ylabel("speed-up in steps")
    figure.savefig(path, dpi=160)


def _draw_panel(axes: Axes, panel: Panel, results: Results) -> None:
    alone = axes.bar("alone", 1, width=0.65, color=ALONE_COLOR)
    axes.bar_label(alone, labels=["1\N{MULTIPLICATION SIGN}"], padding=3)
    for members in panel.members:
        factors = [speed_up(panel.run(members, seed), results) for seed in SEEDS]
        error = stdev(factors) / math.sqrt(len(SEEDS))
        bar = axes.bar(
            f"{members} nodes", mean(factors), yerr=error, width=0.65, color=TOGETHER_COLOR
        )
        label = f"{mean(factors):.1f}\N{MULTIPLICATION SIGN}"
        axes.bar_label(bar, labels=[label], padding=3, fontweight="bold")
    axes.set_title(panel.title, loc="left", fontsize=11)
    axes.spines[["top", "right", "left"]].set_visible(False)
    axes.tick_params(length=0)
    axes.margins(y=0.14)
    axes.set_axisbelow(True)
    axes.grid(axis="y", alpha=0.2)
