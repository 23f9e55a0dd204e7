"""Formats races as a Markdown table and as a plot."""

from collections.abc import Mapping
from pathlib import Path
from statistics import fmean

from benchmarks.common.records import Record, Runs, cell, format_mean, markdown
from benchmarks.rivals.settings import TARGETS

NAMES = {
    "alone": "one member alone",
    "p2pnode": "p2pnode",
    "flower": "Flower",
    "hivemind": "hivemind",
    "ddp": "DDP with PowerSGD",
}


def table(results: Mapping[str, Runs]) -> str:
    """Return a row for each division of the data and each system."""
    rows = []
    for data, races in results.items():
        for system, name in NAMES.items():
            runs = [race[system] for race in races]
            megabytes = format_mean(run["sent_bytes"] / 1e6 for run in runs)
            counts = [cell(runs, figure, digits=0) for figure in ("start_s", "steps")]
            rows.append([data, name, _settings(runs[0]), _seconds(runs), *counts, megabytes])
    header = ["data", "system", "settings", "seconds", "of which start-up", "steps", "MB sent"]
    return markdown(header, rows)


def draw(results: Mapping[str, Runs], path: Path) -> None:
    """Draw a bar for each system's mean time, and a dot for each seed."""
    from matplotlib.figure import Figure

    figure = Figure(figsize=(10, 2.8), layout="constrained")
    [panels] = figure.subplots(ncols=len(results), sharey=True, squeeze=False)
    for axes, (data, races) in zip(panels, results.items(), strict=True):
        for system, name in NAMES.items():
            runs = [race[system] for race in races]
            seconds = [run["seconds"] or run["limit_s"] for run in runs]
            is_finished = all(run["seconds"] for run in runs)
            color = "C0" if name == "p2pnode" else "lightgray"
            axes.barh(name, fmean(seconds), color=color, hatch="" if is_finished else "//")
            axes.plot(seconds, [name] * len(runs), "k.")
            label = f"{fmean(seconds):.0f}" if is_finished else "unfinished"
            axes.text(max(seconds), name, f"  {label}", va="center")
        axes.set(title=f"{data.capitalize()} data: seconds until all hold {TARGETS[data]:.0%}")
        axes.margins(x=0.35)
        axes.yaxis.set_inverted(True)
        axes.spines[["top", "right"]].set_visible(False)
    figure.savefig(path, dpi=90)


def _settings(run: Record) -> str:
    interval = f", interval {run['interval']}" if run["interval"] else ""
    return f"{run['variant']}{interval}, rate {run['rate']}"


def _seconds(runs: Runs) -> str:
    seconds = [run["seconds"] or run["limit_s"] for run in runs]
    if unfinished := [run for run in runs if run["seconds"] is None]:
        accuracy = fmean(run["accuracy"] or 0.0 for run in unfinished)
        count = f"{len(unfinished)} of {len(runs)} unfinished"
        return f"over {fmean(seconds):.0f} ({count}, at {accuracy:.0%})"
    return format_mean(seconds, digits=0)
