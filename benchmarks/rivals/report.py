"""Formats the stored races as Markdown tables and as a plot."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence
from pathlib import Path
from statistics import fmean

from benchmarks import RESULTS, store
from benchmarks.rivals.settings import TARGETS, TUNING_SEED, VARIANTS

NAMES = {
    "alone": "one member alone",
    "p2pnode": "p2pnode",
    "flower": "Flower",
    "hivemind": "hivemind",
    "ddp": "DDP with PowerSGD",
}
Runs = Sequence[store.Record]


def table(results: Runs, data: str) -> str:
    """Return the table of the races with one division of the data."""
    rows = [["system", "settings", "seconds", "of which start-up", "steps", "MB sent"]]
    for runs in _group(results, data):
        steps = fmean(run["steps"] for run in runs)
        megabytes = fmean(run["sent_bytes"] for run in runs) / 1e6
        start_s = fmean(run["start_s"] for run in runs)
        figures = [_seconds(runs), f"{start_s:.0f}", f"{steps:.0f}", f"{megabytes:.1f}"]
        rows.append([NAMES[runs[0]["system"]], _settings(runs[0]), *figures])
    return _markdown(rows)


def tuning_table(results: Runs) -> str:
    """Return the table of all races with the tuning seed."""
    rows = [["data", "system", "settings", "seconds", "of which start-up"]]
    for run in sorted(results, key=_order):
        if run["seed"] == TUNING_SEED:
            figures = [_seconds([run]), f"{run['start_s']:.0f}"]
            rows.append([run["data"], NAMES[run["system"]], _settings(run), *figures])
    return _markdown(rows)


def plot(results: Runs, path: Path) -> None:
    """Draw a bar for each system's mean time, and a dot for each seed."""
    from matplotlib.figure import Figure

    figure = Figure(figsize=(10, 2.8), layout="constrained")
    for axes, data in zip(figure.subplots(ncols=len(TARGETS), sharey=True), TARGETS, strict=True):
        for runs in _group(results, data):
            name = NAMES[runs[0]["system"]]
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


def _group(results: Runs, data: str) -> list[Runs]:
    """Return the races of each system's settings. A later race replaces one with the same seed."""
    groups = defaultdict[tuple[object, ...], dict[int, store.Record]](dict)
    for run in sorted(results, key=_order):
        if run["data"] == data and run["seed"] != TUNING_SEED:
            groups[_order(run)][run["seed"]] = run
    return [list(by_seed.values()) for by_seed in groups.values()]


def _order(run: store.Record) -> tuple[str, int, int, int, float]:
    system = run["system"]
    variant = VARIANTS[system].index(run["variant"])
    return run["data"], list(VARIANTS).index(system), variant, run["interval"], run["rate"]


def _settings(run: store.Record) -> str:
    interval = f", interval {run['interval']}" if run["interval"] else ""
    return f"{run['variant']}{interval}, rate {run['rate']}"


def _seconds(runs: Runs) -> str:
    seconds = [run["seconds"] or run["limit_s"] for run in runs]
    if unfinished := [run for run in runs if run["seconds"] is None]:
        accuracy = fmean(run["accuracy"] or 0.0 for run in unfinished)
        count = f"{len(unfinished)} of {len(runs)} unfinished"
        return f"over {fmean(seconds):.0f} ({count}, at {accuracy:.0%})"
    error = f" ± {store.standard_error(seconds):.0f}" if len(runs) > 1 else ""
    return f"{fmean(seconds):.0f}{error}"


def _markdown(rows: list[list[str]]) -> str:
    header, *body = rows
    return "\n".join(f"| {' | '.join(row)} |" for row in [header, ["---"] * len(header), *body])


def main() -> None:
    """Print all tables, and draw the plot."""
    results = store.read(RESULTS / "rivals.jsonl")
    print(*(table(results, data) for data in TARGETS), tuning_table(results), sep="\n\n")
    plot(results, RESULTS / "rivals.png")


if __name__ == "__main__":
    main()
