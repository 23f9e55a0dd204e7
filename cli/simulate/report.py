"""Print the results of `p2pnode simulate`."""

import math
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import asdict
from statistics import mean
from typing import TYPE_CHECKING

from p2pnode.cli.plot import in_terminal
from p2pnode.cli.render import Screen, count, counted, number, percent, size
from p2pnode.monitoring.curves import Curve

if TYPE_CHECKING:
    from p2pnode.simulations.experiment.results import SimulationResult
    from p2pnode.simulations.result import Point, Result
    from p2pnode.simulations.scenarios.loading import Paper


MILESTONES = {"steps to 50 %": 0.5, "to 80 %": 0.8}  # Accuracy by column title.
SUMMARIES_MAX = 12  # With more runs, one line summarizes all of them.


def show_results(screen: Screen, result: SimulationResult) -> None:
    """Print the JSON document or the tables, and then the failures."""
    runs = [(label, run) for label, group in result.runs.items() for run in group]
    if screen.as_json and len(runs) == 1:
        screen.document(runs[0][1].document())
    elif screen.as_json:
        documents = [{"label": label, **run.document()} for label, run in runs]
        screen.document({"runs": documents, "paper": result.paper and asdict(result.paper)})
    elif runs:
        if result.paper is None:
            _show_tables(screen, result.runs)
        else:
            _show_paper(screen, result.paper, result.runs)
        if len(runs) <= SUMMARIES_MAX and result.paper is None:
            for label, run in runs:
                seed = f" seed={run.scenario.seed}" if len(result.runs[label]) > 1 else ""
                screen.text(_summary(label + seed, run))
        else:
            seconds = sum(run.wall_seconds for _, run in runs)
            screen.text(f"{counted(len(runs), 'run')}; total run time {seconds:.0f} s")
        screen.text(result.test_data)
    for problem in (*result.warnings, *result.failures):
        screen.message(problem)


def _show_tables(screen: Screen, arms: Mapping[str, Sequence[Result]]) -> None:
    attacked = any(runs[0].scenario.attack for runs in arms.values())
    # Keyed by headers, which differ between metrics.
    tables: dict[tuple[str, ...], list[tuple[str, ...]]] = {}
    for label, runs in arms.items():
        row = {"run": label, **_result_row(runs, attacked=attacked)}
        tables.setdefault(tuple(row), []).append(tuple(row.values()))
    for headers, rows in tables.items():
        screen.show_table(headers, rows)


def _show_paper(screen: Screen, paper: Paper, arms: Mapping[str, Sequence[Result]]) -> None:
    """Draw the curves, and print each arm's result beside what the paper claims."""
    from p2pnode.simulations.experiment.plot import X_AXES, mean_curve

    first = next(iter(arms.values()))[0]
    curves = []
    rows = []
    for label, runs in arms.items():
        values = mean_curve(runs, "accuracy_mean")
        if all(map(math.isfinite, values)):
            curves.append(Curve(name=label, x=mean_curve(runs, "steps"), y=values, alone=False))
        row = _result_row(runs, attacked=False)
        rows.append((label, row[runs[0].metric], row["traffic"], paper.claims.get(label, "")))
    console = screen.console()
    if curves:
        axis = X_AXES["steps"][1]
        console.print(in_terminal(curves, paper.source, axis, console.width, share=first.is_share))
    screen.show_table(("run", first.metric, "traffic", "the paper's claim"), rows)
    if paper.budget:
        epochs = first.scenario.epochs
        own = counted(epochs, "epoch") if epochs else f"{first.series[-1].steps:,.0f} steps"
        screen.text(f"these runs train for {own}; the published ones for {paper.budget}")


def _format_metric(result: Result, value: float) -> str:
    return percent(value) if result.is_share else number(value)


def _extremes(result: Result, points: Sequence[Point]) -> list[float]:
    """Return the metric of the worst and the best node."""
    extremes = [
        min(point.accuracy_min for point in points),
        max(point.accuracy_max for point in points),
    ]
    return extremes[::-1] if result.lower_is_better else extremes


def _result_row(runs: Sequence[Result], *, attacked: bool) -> dict[str, str]:
    """Return the table cells for a group of seeds. The row fits in 80 columns.

    A run with attackers shows their effect on the honest nodes. Otherwise, an accuracy comes with
    the steps that it took to reach 50% and 80%.
    """
    from p2pnode.simulations.result import refused_share, steps_to

    ends = [run.series[-1] for run in runs]
    first = runs[0]
    worst, best = (_format_metric(first, extreme) for extreme in _extremes(first, ends))
    row = {
        "steps": number(mean(end.steps for end in ends), 0),
        first.metric: _with_error([end.accuracy_mean for end in ends], is_share=first.is_share),
        "worst": worst,
    }
    if attacked:
        triggers = [end.trigger for end in ends if end.trigger is not None]
        return {
            **row,
            "rejected": percent(refused_share(runs)),
            "backdoor": percent(mean(triggers) if triggers else None),
        }
    row["best"] = best
    for title, share in MILESTONES.items() if first.is_share else ():
        steps = [steps_to(run.series, share) for run in runs]
        row[title] = number(
            None if None in steps else mean(value for value in steps if value is not None), 0
        )
    return {**row, "traffic": size(mean(run.bytes for run in runs))}


def _with_error(values: Sequence[float], *, is_share: bool) -> str:
    """Format the mean, with its standard error if there are several values."""
    from p2pnode.simulations.result import standard_error

    formatted = percent(mean(values)) if is_share else number(mean(values))
    if len(values) == 1:
        return formatted
    error = standard_error(values)
    return f"{formatted} ± {100 * error:.1f}" if is_share else f"{formatted} ± {number(error)}"


def _summary(label: str, result: Result) -> str:
    if result.scenario.baseline:
        choice = "tuned to" if len(result.scenario.baseline_lr_factors) > 1 else "at"
        return f"{label}: {choice} {result.lr_factor:g} times the task's learning rate"
    details = list(_describe_exchange(result))
    if result.isolated:
        details.append(f"{counted(len(result.isolated), 'node')} ended without a peer")
    details.append(_describe_duration(result.virtual_seconds, result.wall_seconds))
    details.append(f"seed {result.scenario.seed}, run fingerprint {result.trace_hash[:16]}")
    return "\n  ".join([f"{label}: {counted(result.nodes, 'node')}", *details])


def _describe_duration(virtual_seconds: float, wall_seconds: float) -> str:
    return f"simulated {virtual_seconds:,.10g} s in {wall_seconds:.1f} s"


def _describe_exchange(result: Result) -> Iterator[str]:
    """Yield lines that describe what the nodes exchanged, and whether they agree at the end."""
    ledger = result.ledger
    if ledger is None:
        refused = f", and {count(result.merges_refused)} refused" if result.merges_refused else ""
        yield counted(result.merges, "model merge") + refused
        return
    unit = "scalar gradient" if result.scenario.mode == "scalars" else "update"
    shared = f"{counted(ledger.entries, unit)} shared"
    if ledger.bytes_per_gradient is not None:
        shared += f", {ledger.bytes_per_gradient:,.1f} bytes each per receiver"
    yield shared
    if ledger.aggregated:
        yield f"the updates of {count(ledger.aggregated)} nodes were added up on their way"
    if ledger.adoptions:
        yield f"nodes switched to a peer's model {counted(ledger.adoptions, 'time')}"
    if ledger.states == 1:
        yield "all nodes ended with the same shared weights"
    elif ledger.states > 1:
        versions = f"{count(ledger.states)} versions of the shared model"
        yield f"the nodes ended with {versions}, because not all updates had reached all"
