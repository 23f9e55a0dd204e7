"""`p2pnode simulate`: runs many nodes in virtual time.

Owns the flags, the progress bar on stderr and the results for people. The simulation is in
`simulations`; only this command may import it, and only when it runs. Exit status 0 only if every
check held.

With `--seeds` it runs many seeds of one scenario, lists the failed ones, and says how to repeat
each. With `--compare`, or for a scenario with a `[sweep]`, it runs every combination of values, and
gives means over the seeds.
"""

from __future__ import annotations

import re
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, nullcontext, redirect_stdout, suppress
from dataclasses import asdict, dataclass
from itertools import product
from pathlib import Path
from statistics import mean, median, stdev
from typing import TYPE_CHECKING, Annotated

import typer

from p2pnode.cli.options import RAY, AsJson, Dashboard, check_writable
from p2pnode.cli.plot import COLORS, check_file, picture
from p2pnode.cli.render import (
    UNKNOWN,
    Document,
    ExitStatus,
    Screen,
    count,
    counted,
    number,
    percent,
    progress_lines,
    size,
)
from p2pnode.errors import ConfigError

if TYPE_CHECKING:
    from p2pnode.simulations.result import Point, Result
    from p2pnode.simulations.scenarios.scenario import Scenario
    from p2pnode.simulations.simulation import TrainersFactory, Watcher

# --- split view -----------------------------------------------------------------------------------
# Shows how a scenario's samples are divided among nodes, for `p2pnode simulate --show-split`: a
# line a node, a block a class.
#
# Owns this picture. Must never divide data itself: it gets the samples of the simulated nodes.


BLOCKS = "▁▂▃▄▅▆▇█"  # a class's share of a node's samples; no samples are a dot
NODES_SHOWN = 40
CLASSES_SHOWN = 50
LEGEND_MAX = 20  # classes; more have no names in a picture


def _show_split(screen: Screen, scenario: Scenario, plot: Path | None) -> None:
    """Print how the samples are divided among the nodes, and draw it into `plot`."""
    from p2pnode.simulations.environment.world import World
    from p2pnode.simulations.training.learners import Learners

    learners = Learners(scenario, World(scenario.seed), scenario.nodes)
    sizes = [learners.samples(node) for node in range(scenario.nodes)]
    held = [learners.classes(node) for node in range(scenario.nodes)]  # samples of each class
    classes = sorted(set[int]().union(*held))
    if screen.as_json:
        nodes = [
            {"samples": samples, "classes": its} for samples, its in zip(sizes, held, strict=True)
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
            (f"n{node}", count(sizes[node]), _blocks(its, shown))
            for node, its in enumerate(held[:NODES_SHOWN])
        ]
        screen.show_table(("node", "samples", title), rows)
        each = (
            f", {number(mean(map(len, held)), 1)} of {len(classes)} classes on average"
            if classes
            else ""
        )
        screen.text(
            f"{count(len(sizes))} nodes with {count(min(sizes))} to {count(max(sizes))} samples "
            f"(median {median(sizes):g}){each}"
        )
    if plot is None:
        return
    # A bar for each node, a color for each class.
    with picture(plot, f"{scenario.name}: {scenario.task}", "node") as axes:
        from matplotlib import colormaps

        if not classes:
            axes.bar(range(len(sizes)), sizes, color=COLORS[0])
        below = [0] * len(sizes)
        for index, one in enumerate(classes):
            parts = [its.get(one, 0) for its in held]
            color = colormaps["turbo"]((index + 0.5) / len(classes))
            axes.bar(range(len(sizes)), parts, bottom=below, color=color, label=str(one), width=0.9)
            below = [low + part for low, part in zip(below, parts, strict=True)]
        axes.set_ylabel("training samples")
        if 1 < len(classes) <= LEGEND_MAX:
            axes.legend(frameon=False, title="class", loc="center left", bbox_to_anchor=(1, 0.5))


def _blocks(held: dict[int, int], classes: list[int]) -> str:
    most = max(held.values(), default=1)
    return "".join(
        BLOCKS[(held[one] * len(BLOCKS) - 1) // most] if one in held else "·" for one in classes
    )


NEVER = 1 << 60
TOLD_ONE_BY_ONE = 12  # runs; a larger number gets one common line
MARKS = tuple(
    digit * 10**power for power in range(1, 7) for digit in (1, 3)
)  # steps; baselines are shown at the last two and the end


def simulate(
    scenario: Annotated[
        str,
        typer.Argument(help="A TOML file, or the name of a shipped scenario, such as quickstart."),
    ],
    seed: Annotated[
        int | None,
        typer.Option(min=0, help="Decides everything random; the same seed, the same run."),
    ] = None,
    changes: Annotated[
        list[str] | None,
        typer.Option("--set", help="Another value for a scenario key.", metavar="KEY=VALUE"),
    ] = None,
    compare: Annotated[
        list[str] | None,
        typer.Option(
            help=(
                "A run for each value, side by side, such as merge=FedAvg,VarianceCorrected. "
                "Again: each combination."
            ),
            metavar="KEY=V,V",
        ),
    ] = None,
    as_json: AsJson = False,
    plot: Annotated[
        Path | None, typer.Option(help="Draw the learning curves.", metavar="FILE.png")
    ] = None,
    out: Annotated[
        Path | None,
        typer.Option(help="Write all series into a table.", metavar="FILE.csv|.parquet"),
    ] = None,
    seeds: Annotated[
        int | None,
        typer.Option(
            min=1,
            max=1_000_000,
            help="So many seeds, from --seed (1) on; with --compare, of each run.",
        ),
    ] = None,
    with_baselines: Annotated[
        bool,
        typer.Option(
            "--baselines",
            help="Beside it: each node alone, a server (FedAvg), one machine with all data.",
        ),
    ] = False,
    ray: Annotated[
        str | None,
        typer.Option(
            RAY,
            metavar="[ADDRESS]",
            help="Have a Ray cluster run --seeds, --compare or a sweep; or train one run's models.",
        ),
    ] = None,
    show_split: Annotated[
        bool, typer.Option("--show-split", help="Run nothing: show which node holds which samples.")
    ] = False,
    dashboard: Dashboard = None,
) -> None:
    """Run many nodes on one machine, in virtual time.

    They are the cores that ship and exchange real frames, over a network that delays and loses
    them; the models are trained together. Exit status 0 only if every check held.
    """
    from p2pnode.simulations.errors import ProcessLost

    screen = Screen(as_json)
    asked = SimulateOptions(scenario, changes or [], seed, compare or [], seeds, plot, out, ray)
    one = (
        "--dashboard"
        if dashboard is not None
        else "--baselines"
        if with_baselines
        else "--show-split"
        if show_split
        else ""
    )
    of_several = {
        "--compare": compare,
        "--seeds": seeds,
        "--plot": not show_split and plot,
        "--out": out,
        "--ray": ray,
    }
    if one and (wrong := [flag for flag, given in of_several.items() if given]):
        raise ConfigError(f"{one} is for one run on this machine; leave {' and '.join(wrong)} out.")
    if plot is not None:
        check_file(plot)
    if out is not None:
        from p2pnode.simulations.result import check_table

        check_table(out)
        check_writable(out)
    try:
        with redirect_stdout(screen.stderr):  # keeps what a task prints out of the answer
            ok = (
                _one_run(screen, asked, dashboard, with_baselines=with_baselines)
                if one
                else _runs(screen, asked)
            )
    except ProcessLost as error:
        screen.message(str(error))
        ok = False
    raise typer.Exit(ExitStatus.OK if ok else ExitStatus.FAILED)


@dataclass(frozen=True, slots=True)
class SimulateOptions:
    """Options of the command: what to run, and where results go."""

    source: str
    changes: Sequence[str]
    seed: int | None
    compare: Sequence[str]
    seeds: int | None
    plot: Path | None
    out: Path | None
    ray: str | None

    @property
    def every_seed(self) -> range:
        """Range that starts at `--seed`, or at 1, and is as long as `--seeds` says."""
        first = 1 if self.seed is None else self.seed
        return range(first, first + (self.seeds or 0))

    def varied(self) -> dict[str, list[str]]:
        """Return the keys with several values, and these values, from the `[sweep]` and the flags.

        Raises ConfigError.
        """
        from p2pnode.simulations.scenarios.scenario import sweep_of

        found = sweep_of(self.source) | dict(map(_values, self.compare))
        if self.seeds and (found or self.plot or self.out):
            return {**found, "seed": [str(seed) for seed in self.every_seed]}
        if self.seed is not None and "seed" in found:
            raise ConfigError("seed has several values already; leave --seed out.")
        return found


def _one_run(
    screen: Screen, asked: SimulateOptions, dashboard: str | None, *, with_baselines: bool
) -> bool:
    """Show the page, the baselines or the split of one run. The scenario's `[sweep]` is left out.

    Returns whether every check held, as the other kinds of runs below do.
    """
    from p2pnode.simulations.scenarios.scenario import load

    scenario = load(asked.source, asked.changes, asked.seed)
    if dashboard is not None:
        return _watched(screen, scenario, dashboard)
    if not with_baselines:
        _show_split(screen, scenario, asked.plot)
        return True
    result = _run_here(screen, scenario)
    _show_baselines(screen, result)
    return result.ok


def _runs(screen: Screen, asked: SimulateOptions) -> bool:
    """Run the scenario, or every combination of values; print the results, and write the files
    asked for.
    """
    from p2pnode.simulations.cluster import trainers_on
    from p2pnode.simulations.result import write_table
    from p2pnode.simulations.scenarios.scenario import load
    from p2pnode.simulations.seeds import DIED, run_all

    varied = asked.varied()
    if asked.seeds and not varied:
        return _seeds(screen, asked)
    results: dict[str, Result] = {}
    if varied:
        variants = [
            [f"{key}={value}" for key, value in zip(varied, one, strict=True)]
            for one in product(*varied.values())
        ]
        seed = None if "seed" in varied else asked.seed
        scenarios = [load(asked.source, [*asked.changes, *variant], seed) for variant in variants]
        with _progress(screen, len(variants), "runs") as progress:
            found = run_all(scenarios, progress=progress, ray=asked.ray)
        for label, result in zip(map(" ".join, variants), found, strict=True):
            if result is None:
                screen.message(f"{label}: {DIED}")
            else:
                results[label] = result
    else:
        scenario = load(asked.source, asked.changes, asked.seed)
        with nullcontext() if asked.ray is None else trainers_on(asked.ray) as make_trainers:
            results[scenario.name] = _run_here(screen, scenario, make_trainers)
        found = list(results.values())
    if results:
        _show_results(screen, results, several=bool(varied))
        if asked.out is not None:  # last, so that a full disk costs the files and not the answer
            write_table(list(results.values()), list(varied), asked.out)
        if asked.plot is not None:
            _draw(_by_seeds(results), asked.plot)
    return all(result and result.ok for result in found)


def _run_here(
    screen: Screen,
    scenario: Scenario,
    make_trainers: TrainersFactory | None = None,
    watch: Watcher | None = None,
) -> Result:
    # Loads torch: only after the flags are checked.
    from p2pnode.simulations.simulation import run_with_control

    with _progress(screen, scenario.seconds, "virtual s", f"{scenario.name}: ") as progress:
        return run_with_control(scenario, progress, watch, make_trainers)


def _watched(screen: Screen, scenario: Scenario, address: str) -> bool:
    """Run one scenario while a page shows it, and keep the page until Ctrl-C."""
    from p2pnode.monitoring.dashboard.server import Address, Dashboard, Film
    from p2pnode.monitoring.web import in_thread
    from p2pnode.simulations.recording import describe_run, frame

    film = Film(describe_run(scenario))
    with in_thread(Dashboard(film, Address.parse(address)), "dashboard") as page:
        screen.message(f"watch it at {page.url}")
        result = _run_here(
            screen, scenario, watch=lambda simulation: film.feed.show(frame(simulation))
        )
        _show_results(screen, {scenario.name: result}, several=False)
        screen.message("the page stays until Ctrl-C")
        with suppress(KeyboardInterrupt):
            threading.Event().wait()
    return result.ok


def _values(compare: str) -> tuple[str, list[str]]:
    """Split `key=a,b` into the key and its values. Raises ConfigError."""
    key, equals, text = compare.partition("=")
    values = [value.strip() for value in re.split(r",(?![^[]*])", text)]  # a value may be a list
    if not equals or not key or not all(values):
        raise ConfigError(
            f"'{compare}' compares nothing; write --compare key=value,value, such as "
            "merge=FedAvg,VarianceCorrected."
        )
    return key, values


@contextmanager
def _progress(
    screen: Screen, total: float, unit: str, label: str = ""
) -> Iterator[Callable[[float], None]]:
    """Yield a progress callback: a bar on stderr at a terminal, else a line from time to time."""
    if not screen.stderr.isatty():
        yield progress_lines(screen, lambda done: f"{label}{done:.0f} of {total:.0f} {unit}")
        return
    from rich.console import Console
    from rich.progress import BarColumn, Progress, TextColumn, TimeRemainingColumn

    columns = (
        TextColumn(label),
        BarColumn(),
        TextColumn("{task.completed:.0f} of {task.total:.0f} " + unit),
        TimeRemainingColumn(),
    )
    with Progress(*columns, console=Console(file=screen.stderr), transient=True) as bar:
        task = bar.add_task(label, total=total)
        yield lambda done: bar.update(task, completed=done)


def _show_results(screen: Screen, results: dict[str, Result], *, several: bool) -> None:
    """Print the JSON document, or a table and the violations."""
    if screen.as_json:
        documents = [{"label": label, **result.document()} for label, result in results.items()]
        screen.document({"runs": documents} if several else next(iter(results.values())).document())
    else:
        attacked = any(result.scenario.attack for result in results.values())
        tables: dict[tuple[str, ...], list[tuple[str, ...]]] = {}  # tasks may have other metrics
        for label, runs in _by_seeds(results).items():
            row = {"run": label, **_figures(runs, attacked=attacked)}
            tables.setdefault(tuple(row), []).append(tuple(row.values()))
        for heads, rows in tables.items():
            screen.show_table(heads, rows)
        if members := [
            row for label, runs in _by_seeds(results).items() for row in _member_rows(label, runs)
        ]:
            screen.show_table(MEMBER_COLUMNS, members)
        if len(results) <= TOLD_ONE_BY_ONE:
            for label, result in results.items():
                screen.text(_summary(label, result))
        else:
            wrong = sum(result.num_violations for result in results.values())
            seconds = sum(result.wall_seconds for result in results.values())
            screen.text(
                f"{counted(len(results), 'run')}, {counted(wrong, 'violation')}; {seconds:.0f} s, "
                "one after the other"
            )
    for label, result in results.items():
        for violation in result.violation_messages:
            screen.message(f"{label}: {violation}")


def _show_baselines(screen: Screen, result: Result) -> None:
    """Run the baselines for as many steps as the swarm of `result` made, and print all.

    Raises ConfigError.
    """
    from p2pnode.simulations.baselines import at_steps, baselines

    for violation in result.violation_messages:
        screen.message(violation)
    steps = round(result.series[-1].steps)
    curves = [
        ("gossip", 1.0, result.series),
        *baselines(result.scenario, steps, lower_is_better=result.lower_is_better),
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
    marks = [mark for mark in MARKS if mark < steps][-2:]
    rows = [
        (
            name,
            f"× {factor:g}",
            *(_cell(result, at_steps(series, mark)) for mark in marks),
            _cell(result, series[-1]),
            size(series[-1].bytes),
        )
        for name, factor, series in curves
    ]
    heads = (
        f"{result.metric} (worst node) after",
        "rate",
        *(f"{mark} steps" for mark in (*marks, steps)),
        "bytes",
    )
    screen.show_table(heads, rows)


def _cell(result: Result, point: Point | None) -> str:
    """Format the mean and the worst node. `result`: a run with the same metric."""
    if point is None:
        return UNKNOWN
    return (
        f"{_figure(result, point.accuracy_mean)} ({_figure(result, _extremes(result, [point])[0])})"
    )


def _figure(result: Result, value: float) -> str:
    return percent(value) if result.is_share else number(value)


def _extremes(result: Result, points: Sequence[Point]) -> list[float]:
    """Return the metric of the worst and the best node."""
    found = [
        min(point.accuracy_min for point in points),
        max(point.accuracy_max for point in points),
    ]
    return found[::-1] if result.lower_is_better else found


def _figures(runs: Sequence[Result], *, attacked: bool) -> dict[str, str]:
    """Return means over seeds, with the standard error of the metric, and the worst and the best
    node.

    Fits 80 characters.

    For shares it adds the steps until half and 80 % were right; for a run with attackers, their
    effect on the honest nodes.
    """
    from p2pnode.simulations.result import steps_to

    ends = [run.series[-1] for run in runs]
    first = runs[0]
    worst, best = (_figure(first, extreme) for extreme in _extremes(first, ends))
    found = {
        "steps": number(mean(end.steps for end in ends), 0),
        first.metric: _with_error([end.accuracy_mean for end in ends], is_share=first.is_share),
        "worst": worst,
    }
    if attacked:
        refused = sum(run.merges_refused for run in runs)
        triggers = [end.trigger for end in ends if end.trigger is not None]
        share = refused / max(1, refused + sum(run.merges for run in runs))
        return {
            **found,
            "refused": percent(share),
            "trigger": percent(mean(triggers) if triggers else None),
        }
    found["best"] = best
    for share in (0.5, 0.8) if first.is_share else ():
        steps = [steps_to(run.series, share) for run in runs]
        found[f"to {100 * share:.0f} %"] = number(
            None if None in steps else mean(one for one in steps if one is not None), 0
        )
    return {**found, "bytes": size(mean(run.bytes for run in runs))}


def _with_error(values: Sequence[float], *, is_share: bool) -> str:
    """Format the mean, with its standard error if there are several values."""
    found = percent(mean(values)) if is_share else number(mean(values))
    if len(values) == 1:
        return found
    error = stdev(values) / len(values) ** 0.5
    return f"{found} ± {100 * error:.1f}" if is_share else f"{found} ± {number(error)}"


def _by_seeds(results: dict[str, Result]) -> dict[str, list[Result]]:
    """Group runs that differ only in their seed."""
    groups: dict[str, list[Result]] = {}
    for label, result in results.items():
        shared = " ".join(part for part in label.split(" ") if not part.startswith("seed="))
        groups.setdefault(shared or result.scenario.name, []).append(result)
    return groups


MEMBER_COLUMNS = ("members", "alone", "common", "fitted", "worst", "found by step", "false")


def _member_rows(label: str, runs: Sequence[Result]) -> Iterator[list[str]]:
    """Yield a row for the odd members and one for the others: mean accuracies on data like their
    own, over all seeds.

    Worst: the member that is farthest below its model trained alone. Found: the latest step at
    which a run's odd members were ignored or silent. False: members that ignored an honest member.
    """
    every = [member for run in runs for member in run.members]
    for name, some in (
        ("odd", [one for one in every if one.is_odd]),
        ("others", [one for one in every if not one.is_odd]),
    ):
        if not some:
            continue
        found = [
            min((m.outlier_ignored_at or NEVER for m in run.members if m.is_odd), default=0)
            for run in runs
        ]
        heard = [
            max((m.outlier_ignored_at or NEVER for m in run.members if not m.is_odd), default=0)
            for run in runs
        ]
        latest = max(map(min, found, heard)) if any(one.is_odd for one in every) else 0
        yield [
            f"{label}: {name}",
            *(
                percent(mean(getattr(one, key) for one in some))
                for key in ("alone", "common", "mine")
            ),
            f"{100 * min(one.mine - one.alone for one in some):+.1f}",
            UNKNOWN if latest in (0, NEVER) else count(latest),
            f"{sum(one.ignores > 0 for one in some)} of {len(some)}",
        ]


def _summary(label: str, result: Result) -> str:
    rate = result.events / max(result.wall_seconds, 1e-9)
    return (
        f"{label}: {counted(result.nodes, 'node')}, {_exchanged(result)}, "
        f"{count(len(result.isolated))} isolated, {counted(result.num_violations, 'violation')}; "
        f"{result.virtual_seconds:g} virtual s in {result.wall_seconds:.1f} s, "
        f"{counted(result.events, 'event')} ({rate:,.0f} per second); seed "
        f"{result.scenario.seed}, trace {result.trace_hash[:16]}"
    )


def _exchanged(result: Result) -> str:
    """Say what nodes exchanged: merges, or gradients and their cost."""
    ledgers = result.ledger
    if ledgers is None:
        return counted(result.merges, "merge")
    paid = (
        ""
        if ledgers.bytes_per_gradient is None
        else f" of {ledgers.bytes_per_gradient:.2f} bytes per link"
    )
    ended = counted(ledgers.ledgers, "ledger")
    return (
        f"{counted(ledgers.entries, 'gradient')}{paid} ({count(ledgers.lost)} lost, {ended} at "
        "the end)"
    )


def _seeds(screen: Screen, asked: SimulateOptions) -> bool:
    """Run all seeds and print the results. Raises ConfigError."""
    from p2pnode.simulations.seeds import repeat_command, run_seeds

    began = time.perf_counter()
    seeds = asked.every_seed
    with _progress(screen, len(seeds), "seeds") as progress:
        runs = run_seeds(asked.source, asked.changes, seeds, progress=progress, ray=asked.ray)
    failed = [one for one in runs if one["violations"]]
    for one in failed:
        one["repeat"] = repeat_command(asked.source, asked.changes, one["seed"])
    injected_faults = Counter[str]()
    for one in runs:
        injected_faults.update(one.get("injected_faults"))
    document = {
        "scenario": asked.source,
        "first": seeds[0],
        "seeds": len(seeds),
        "failed": len(failed),
        "violations": sum(len(one["violations"]) for one in runs),
        "virtual_seconds": sum(one.get("virtual_seconds", 0.0) for one in runs),
        "wall_seconds": round(time.perf_counter() - began, 3),
        "events": sum(one.get("events", 0) for one in runs),
        "injected_faults": dict(sorted(injected_faults.items())),
        "runs": runs,
    }
    screen.document(document) if screen.as_json else screen.text(_seeds_summary(document))
    for one in failed:
        screen.message(
            f"seed {one['seed']}: {one['violations'][0]}; repeat it with: {one['repeat']}"
        )
    return not failed


def _seeds_summary(document: Document) -> str:
    wrong = ", ".join(f"{many} {kind}" for kind, many in document["injected_faults"].items())
    learned = ""
    if ended := [one for one in document["runs"] if one.get("end")]:
        values = [one["end"]["accuracy_mean"] for one in ended]
        learned = (
            f"; {ended[0]['metric']} at the end "
            f"{_with_error(values, is_share=ended[0]['is_share'])}"
        )
    return (
        f"{document['scenario']}: {count(document['failed'])} of "
        f"{counted(document['seeds'], 'seed')} failed, "
        f"{counted(document['violations'], 'violation')}; {document['virtual_seconds']:g} virtual "
        f"s in {document['wall_seconds']:.1f} s, {counted(document['events'], 'event')}; "
        f"{wrong or 'nothing went wrong'}{learned}"
    )


# --- pictures -------------------------------------------------------------------------------------


def _draw(runs: Mapping[str, Sequence[Result]], path: Path) -> None:
    """Draw the metric over local steps: a labeled curve for each group of runs that differ only in
    their seed.

    The band goes from the worst to the best node, or shows the standard error of the mean where
    there are several seeds. For a run with a backdoor, a dotted line shows the share of images that
    it works on.
    """
    from p2pnode.simulations.result import mean_series

    first = next(iter(runs.values()))[0]
    scenario = first.scenario
    band = (
        "standard error" if any(len(group) > 1 for group in runs.values()) else "worst to best node"
    )
    title = f"{scenario.name}: {scenario.nodes} nodes, {scenario.task}, {scenario.topology}"
    with picture(path, title, "local steps per node") as axes:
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
