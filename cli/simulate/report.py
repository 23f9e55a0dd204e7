"""Print and plot the results of `p2pnode simulate`."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import asdict
from pathlib import Path
from statistics import mean, stdev
from typing import TYPE_CHECKING

from p2pnode.cli.plot import COLORS, figure_axes
from p2pnode.cli.render import (
    UNKNOWN,
    Document,
    Screen,
    count,
    counted,
    number,
    percent,
    size,
)

if TYPE_CHECKING:
    from p2pnode.simulations.result import Point, Result


NEVER = 1 << 60
MILESTONES = {"steps to 50 %": 0.5, "to 80 %": 0.8}  # Accuracy by column title.
SUMMARIES_MAX = 12  # With more runs, one line summarizes all of them.
# Baselines are shown at the swarm's evaluations nearest to the last two of these, and at the end.
STEP_MARKS = tuple(digit * 10**power for power in range(1, 7) for digit in (1, 3))


def show_results(screen: Screen, results: dict[str, Result], *, several: bool) -> None:
    """Print the JSON document, or a table and the violations."""
    if screen.as_json:
        documents = [{"label": label, **result.document()} for label, result in results.items()]
        screen.document({"runs": documents} if several else next(iter(results.values())).document())
    else:
        attacked = any(result.scenario.attack for result in results.values())
        # Keyed by headers, which differ between metrics.
        tables: dict[tuple[str, ...], list[tuple[str, ...]]] = {}
        for label, runs in group_by_seed(results).items():
            row = {"run": label, **_result_row(runs, attacked=attacked)}
            tables.setdefault(tuple(row), []).append(tuple(row.values()))
        for headers, rows in tables.items():
            screen.show_table(headers, rows)
        if members := [
            row
            for label, runs in group_by_seed(results).items()
            for row in _member_rows(label, runs)
        ]:
            screen.show_table(MEMBER_COLUMNS, members)
        if len(results) <= SUMMARIES_MAX:
            for label, result in results.items():
                screen.text(_summary(label, result))
        else:
            violations = sum(result.num_violations for result in results.values())
            seconds = sum(result.wall_seconds for result in results.values())
            screen.text(
                f"{counted(len(results), 'run')}, {_describe_checks(violations)}; "
                f"total run time {seconds:.0f} s"
            )
    for label, result in results.items():
        for violation in result.violation_messages:
            screen.message(f"{label}: {violation}")


def show_baselines(screen: Screen, result: Result) -> None:
    """Run the baselines for as many steps as the swarm took, and print all curves."""
    from p2pnode.simulations.baselines import baselines, nearest_point

    for violation in result.violation_messages:
        screen.message(violation)
    steps = round(result.series[-1].steps)
    evaluated = {round(nearest_point(result.series, mark).steps) for mark in STEP_MARKS}
    marks = sorted(mark for mark in evaluated if 0 < mark < steps)[-2:]
    curves = [
        ("gossip", 1.0, result.series),
        *baselines(result.scenario, steps, marks=marks, lower_is_better=result.lower_is_better),
    ]
    if screen.as_json:
        runs = [
            {"label": name, "lr_factor": factor, "series": [asdict(point) for point in series]}
            for name, factor, series in curves
        ]
        describe_run = {
            "scenario": result.scenario.name,
            "seed": result.scenario.seed,
            "metric": result.metric,
        }
        screen.document({**describe_run, "runs": runs})
        return
    rows = [
        (
            name,
            f"× {factor:g}",
            *(_cell(result, nearest_point(series, mark)) for mark in marks),
            _cell(result, series[-1]),
            size(series[-1].bytes),
        )
        for name, factor, series in curves
    ]
    headers = (
        f"{result.metric} (worst node) after",
        "learning rate",
        *(f"{mark} steps" for mark in (*marks, steps)),
        "traffic",
    )
    screen.show_table(headers, rows)


def _cell(result: Result, point: Point) -> str:
    """Format the mean and the worst node's value of the metric of `result`."""
    return (
        f"{_format_metric(result, point.accuracy_mean)} "
        f"({_format_metric(result, _extremes(result, [point])[0])})"
    )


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
    from p2pnode.simulations.result import steps_to

    ends = [run.series[-1] for run in runs]
    first = runs[0]
    worst, best = (_format_metric(first, extreme) for extreme in _extremes(first, ends))
    row = {
        "steps": number(mean(end.steps for end in ends), 0),
        first.metric: _with_error([end.accuracy_mean for end in ends], is_share=first.is_share),
        "worst": worst,
    }
    if attacked:
        refused = sum(run.merges_refused for run in runs)
        triggers = [end.trigger for end in ends if end.trigger is not None]
        share = refused / max(1, refused + sum(run.merges for run in runs))
        return {
            **row,
            "rejected": percent(share),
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
    formatted = percent(mean(values)) if is_share else number(mean(values))
    if len(values) == 1:
        return formatted
    error = stdev(values) / len(values) ** 0.5
    return f"{formatted} ± {100 * error:.1f}" if is_share else f"{formatted} ± {number(error)}"


def group_by_seed(results: dict[str, Result]) -> dict[str, list[Result]]:
    """Group runs that differ only in their seed."""
    groups: dict[str, list[Result]] = {}
    for label, result in results.items():
        shared = " ".join(part for part in label.split(" ") if not part.startswith("seed="))
        groups.setdefault(shared or result.scenario.name, []).append(result)
    return groups


MEMBER_COLUMNS = (
    "members",
    "alone",
    "shared",
    "personalized",
    "worst gain",
    "detected at step",
    "false alarms",
)


def _member_rows(label: str, runs: Sequence[Result]) -> Iterator[list[str]]:
    """Yield a row of `MEMBER_COLUMNS` for the outliers and one for the others, over all seeds.

    "worst gain" is the smallest gain of a personalized model over training alone, in points.
    "false alarms" counts the members that ignored an honest member.
    """
    members = [member for run in runs for member in run.members]
    outliers = [member for member in members if member.is_outlier]
    others = [member for member in members if not member.is_outlier]
    detected_at = max(map(_detection_step, runs)) if outliers else 0
    for name, group in (("outliers", outliers), ("others", others)):
        if not group:
            continue
        worst_gain = min(member.personalized - member.alone for member in group)
        false_alarms = sum(member.ignores > 0 for member in group)
        yield [
            f"{label}: {name}",
            percent(mean(member.alone for member in group)),
            percent(mean(member.shared for member in group)),
            percent(mean(member.personalized for member in group)),
            f"{100 * worst_gain:+.1f}",
            UNKNOWN if detected_at in (0, NEVER) else count(detected_at),
            f"{false_alarms} of {len(group)}",
        ]


def _detection_step(run: Result) -> int:
    """Return the step at which an outlier stopped publishing, or all others ignored one."""
    muted = [member.outlier_ignored_at or NEVER for member in run.members if member.is_outlier]
    ignored = [
        member.outlier_ignored_at or NEVER for member in run.members if not member.is_outlier
    ]
    return min(min(muted, default=0), max(ignored, default=0))


def _summary(label: str, result: Result) -> str:
    details = list(_describe_exchange(result))
    if result.isolated:
        details.append(f"{counted(len(result.isolated), 'node')} ended without a peer")
    details.append(_describe_duration(result.virtual_seconds, result.wall_seconds))
    details.append(f"seed {result.scenario.seed}, run fingerprint {result.trace_hash[:16]}")
    checks = _describe_checks(result.num_violations)
    return "\n  ".join([f"{label}: {counted(result.nodes, 'node')}, {checks}", *details])


def _describe_checks(num_violations: int) -> str:
    return f"{counted(num_violations, 'check')} failed" if num_violations else "all checks passed"


def _describe_duration(virtual_seconds: float, wall_seconds: float) -> str:
    return f"simulated {virtual_seconds:,.10g} s in {wall_seconds:.1f} s"


def _describe_exchange(result: Result) -> Iterator[str]:
    """Yield lines that describe what the nodes exchanged, and whether they agree at the end."""
    ledger = result.ledger
    if ledger is None:
        yield counted(result.merges, "model merge")
        return
    unit = "scalar gradient" if result.scenario.mode == "scalars" else "update"
    shared = f"{counted(ledger.entries, unit)} shared"
    if ledger.bytes_per_gradient is not None:
        shared += f", {ledger.bytes_per_gradient:,.1f} bytes each per connection"
    yield shared
    if ledger.lost:
        yield f"{counted(ledger.lost, unit)} had not reached every node when the run ended"
    if ledger.dropped:
        yield f"{counted(ledger.dropped, unit)} discarded when nodes stopped or switched models"
    if ledger.adoptions:
        yield f"nodes switched to a peer's model {counted(ledger.adoptions, 'time')}"
    if ledger.states == 1:
        yield "all nodes ended with the same shared model"
    elif ledger.states > 1:
        yield f"the nodes ended with {count(ledger.states)} versions of the shared model"


def seeds_summary(document: Document) -> str:
    """Summarize the JSON document of `simulate --seeds`."""
    failed = f"{count(document['failed'])} of {counted(document['seeds'], 'seed')} failed"
    lines = [f"{document['scenario']}: {failed}, {_describe_checks(document['violations'])}"]
    if finished := [run for run in document["runs"] if run.get("end")]:
        values = [run["end"]["accuracy_mean"] for run in finished]
        final_value = _with_error(values, is_share=finished[0]["is_share"])
        lines.append(f"final {finished[0]['metric']}: {final_value}")
    faults = [f"{count(times)} {kind}" for kind, times in document["injected_faults"].items()]
    lines.append(f"injected faults: {', '.join(faults) or 'none'}")
    lines.append(_describe_duration(document["virtual_seconds"], document["wall_seconds"]))
    return "\n  ".join(lines)


def plot_curves(runs: Mapping[str, Sequence[Result]], path: Path) -> None:
    """Plot the metric over local steps, with one curve for each group of seeds.

    The band spans the worst to the best node, or the standard error if there are several seeds. A
    dotted line shows a backdoor's success rate.
    """
    from p2pnode.simulations.result import mean_series

    first = next(iter(runs.values()))[0]
    scenario = first.scenario
    band = (
        "standard error" if any(len(group) > 1 for group in runs.values()) else "worst to best node"
    )
    title = f"{scenario.name}: {scenario.nodes} nodes, {scenario.task}, {scenario.topology}"
    with figure_axes(path, title, "local steps per node") as axes:
        for index, (label, group) in enumerate(runs.items()):
            series = group[0].series if len(group) == 1 else mean_series(group)
            color = COLORS[index % len(COLORS)]
            steps = [point.steps for point in series]
            axes.plot(
                steps,
                [point.accuracy_mean for point in series],
                color=color,
                label=label,
                linewidth=1.8,
            )
            low = [point.accuracy_min for point in series]
            high = [point.accuracy_max for point in series]
            axes.fill_between(steps, low, high, color=color, alpha=0.18, linewidth=0)
            if any(point.trigger for point in series):
                axes.plot(
                    steps,
                    [point.trigger for point in series],
                    color=color,
                    linestyle=":",
                    linewidth=1.2,
                )
        metrics = " and ".join(
            dict.fromkeys(group[0].metric.removeprefix("test ") for group in runs.values())
        )
        axes.set_ylabel(f"test {metrics} (mean; band: {band})")
        if all(group[0].is_share for group in runs.values()):
            axes.set_ylim(0, 1)
        axes.set_xlim(left=0)
        axes.grid(alpha=0.25)
        if len(runs) > 1:
            axes.legend(frameon=False, loc="best")
