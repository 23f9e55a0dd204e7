"""`p2pnode simulate`: run many nodes in virtual time.

`--seeds` runs many seeds of one scenario, and prints the command that repeats each failed seed.
`--compare`, or a `[sweep]` table in the scenario, runs every combination of values.

The `simulations` package imports torch, so it is imported only when the command runs.
"""

from __future__ import annotations

import re
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, redirect_stdout, suppress
from dataclasses import dataclass
from itertools import product
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from p2pnode.cli.options import RAY, AsJson, Dashboard, check_writable
from p2pnode.cli.plot import check_file
from p2pnode.cli.render import (
    ExitStatus,
    Screen,
    progress_lines,
)
from p2pnode.cli.simulate.report import (
    group_by_seed,
    plot_curves,
    seeds_summary,
    show_baselines,
    show_results,
)
from p2pnode.cli.simulate.split import show_split_table
from p2pnode.errors import ConfigError, ErrorCode

if TYPE_CHECKING:
    from p2pnode.simulations.result import Result
    from p2pnode.simulations.scenarios.scenario import Scenario
    from p2pnode.simulations.simulation import TrainersFactory, Watcher


def simulate(
    scenario: Annotated[
        str,
        typer.Argument(help="A TOML file, or the name of a built-in scenario, such as quickstart."),
    ],
    seed: Annotated[
        int | None,
        typer.Option(min=0, help="Random seed. The same seed gives the same run."),
    ] = None,
    changes: Annotated[
        list[str] | None,
        typer.Option("--set", help="Override a scenario key.", metavar="KEY=VALUE"),
    ] = None,
    compare: Annotated[
        list[str] | None,
        typer.Option(
            help=(
                "Run once per value, e.g. merge=FedAvg,VarianceCorrected. "
                "Repeat the flag to run every combination."
            ),
            metavar="KEY=V,V",
        ),
    ] = None,
    as_json: AsJson = False,
    plot: Annotated[
        Path | None, typer.Option(help="Plot the learning curves.", metavar="FILE.png")
    ] = None,
    out: Annotated[
        Path | None,
        typer.Option(help="Write the learning curves to a table.", metavar="FILE.csv|.parquet"),
    ] = None,
    seeds: Annotated[
        int | None,
        typer.Option(
            min=1,
            max=1_000_000,
            help="Number of seeds, starting at --seed (default 1), for each compared value.",
        ),
    ] = None,
    with_baselines: Annotated[
        bool,
        typer.Option(
            "--baselines",
            help="Also run each node alone, a FedAvg server, and one machine with all data.",
        ),
    ] = False,
    ray: Annotated[
        str | None,
        typer.Option(
            RAY,
            metavar="[ADDRESS]",
            help=(
                "Run on a Ray cluster, with one worker for each run of --seeds, --compare or a "
                "sweep. A single run with mode=models or mode=modest is split across workers."
            ),
        ),
    ] = None,
    show_split: Annotated[
        bool, typer.Option("--show-split", help="Show which node holds which samples, and exit.")
    ] = False,
    dashboard: Dashboard = None,
) -> None:
    """Simulate a swarm on one machine.

    The nodes run the real protocol code and exchange real frames, over a simulated network with
    latency and loss. The exit status is 0 only if every check passed.
    """
    screen = Screen(as_json)
    options = SimulateOptions(
        source=scenario,
        changes=changes or [],
        seed=seed,
        compare=compare or [],
        seeds=seeds,
        plot=plot,
        out=out,
        ray=ray,
    )
    single_run_flags = {
        "--dashboard": dashboard is not None,
        "--baselines": with_baselines,
        "--show-split": show_split,
    }
    single_run_flag = next((flag for flag, is_set in single_run_flags.items() if is_set), None)
    if single_run_flag is not None:
        _check_single_run(single_run_flag, options, allow_plot=show_split)
    if plot is not None:
        check_file(plot)
    if out is not None:
        from p2pnode.simulations.result import check_table

        check_table(out)
        check_writable(out)
    with redirect_stdout(screen.stderr):  # Keep a task's output out of the results.
        if single_run_flag is not None:
            ok = _run_single(screen, options, dashboard, with_baselines=with_baselines)
        else:
            ok = _run_variants(screen, options)
    raise typer.Exit(ExitStatus.OK if ok else ExitStatus.FAILED)


@dataclass(frozen=True, slots=True, kw_only=True)
class SimulateOptions:
    """The options that select what to run and where the results go."""

    source: str
    changes: Sequence[str]
    seed: int | None
    compare: Sequence[str]
    seeds: int | None
    plot: Path | None
    out: Path | None
    ray: str | None

    @property
    def seed_range(self) -> range:
        """`--seeds` consecutive seeds, starting at `--seed` or at 1."""
        first = 1 if self.seed is None else self.seed
        return range(first, first + (self.seeds or 0))

    def varied(self) -> dict[str, list[str]]:
        """Return each key that takes several values, from the `[sweep]` table and the flags."""
        from p2pnode.simulations.scenarios.loading import read_sweep

        varied = read_sweep(self.source) | dict(map(_parse_compare, self.compare))
        if self.seeds and (varied or self.plot or self.out):
            return {**varied, "seed": [str(seed) for seed in self.seed_range]}
        if self.seed is not None and "seed" in varied:
            raise ConfigError(
                "the seed already has several values; remove --seed.",
                code=ErrorCode.CONFLICTING_SETTINGS,
                subject="--seed",
            )
        return varied


def _check_single_run(flag: str, options: SimulateOptions, *, allow_plot: bool) -> None:
    """Reject the flags that conflict with `flag`, which needs a single local run."""
    others = {
        "--compare": options.compare,
        "--seeds": options.seeds,
        "--plot": None if allow_plot else options.plot,
        "--out": options.out,
        "--ray": options.ray,
    }
    conflicts = [name for name, value in others.items() if value]
    if conflicts:
        raise ConfigError(
            f"{flag} needs a single run on this machine; remove {' and '.join(conflicts)}.",
            code=ErrorCode.CONFLICTING_SETTINGS,
            subject=conflicts[0],
        )


def _run_single(
    screen: Screen, options: SimulateOptions, dashboard: str | None, *, with_baselines: bool
) -> bool:
    """Show the dashboard, baselines or split of one run. Return True if every check passed."""
    from p2pnode.simulations.scenarios.loading import load

    scenario = load(options.source, options.changes, options.seed)
    if dashboard is not None:
        return _run_with_dashboard(screen, scenario, dashboard)
    if not with_baselines:
        show_split_table(screen, scenario, options.plot)
        return True
    if scenario.disjoint_classes:
        raise ConfigError(
            "the baselines have no islands, so they would get other data than the swarm; omit "
            "--baselines, or skew the classes with alpha instead of disjoint_classes",
            code=ErrorCode.CONFLICTING_SETTINGS,
            subject="--baselines",
        )
    result = _run_locally(screen, scenario)
    show_baselines(screen, result)
    return result.ok


def _run_variants(screen: Screen, options: SimulateOptions) -> bool:
    """Run the scenario or each of its variants. Return True if every check passed."""
    from p2pnode.simulations.result import write_table
    from p2pnode.simulations.scenarios.loading import load
    from p2pnode.simulations.seeds import DIED, run_all

    varied = options.varied()
    if options.seeds and not varied:
        return _run_seeds(screen, options)
    if varied:
        variants = [
            [f"{key}={value}" for key, value in zip(varied, combination, strict=True)]
            for combination in product(*varied.values())
        ]
        seed = None if "seed" in varied else options.seed
        scenarios = [
            load(options.source, [*options.changes, *variant], seed) for variant in variants
        ]
        with _progress(screen, len(variants), "runs") as progress:
            outcomes = run_all(scenarios, progress=progress, ray=options.ray)
        labels = [" ".join(variant) for variant in variants]
    else:
        scenario = load(options.source, options.changes, options.seed)
        labels = [scenario.name]
        if options.ray is None:
            outcomes = [_run_locally(screen, scenario)]
        else:
            outcomes = [_run_on_cluster(screen, scenario, options.ray)]

    results: dict[str, Result] = {}
    for label, result in zip(labels, outcomes, strict=True):
        if result is None:
            screen.message(f"{label}: {DIED}")
        else:
            results[label] = result
    if results:
        show_results(screen, results, several=bool(varied))
        # Write files last, so that the results are printed even if the disk is full.
        if options.out is not None:
            write_table(list(results.values()), list(varied), options.out)
        if options.plot is not None:
            plot_curves(group_by_seed(results), options.plot)
    return all(result and result.ok for result in outcomes)


def _run_locally(
    screen: Screen,
    scenario: Scenario,
    make_trainers: TrainersFactory | None = None,
    watch: Watcher | None = None,
) -> Result:
    # This imports torch, so it waits until the flags have been checked.
    from p2pnode.simulations.simulation import run_with_control

    with _progress(screen, scenario.seconds, "simulated seconds", f"{scenario.name}: ") as progress:
        return run_with_control(scenario, progress, watch, make_trainers)


def _run_on_cluster(screen: Screen, scenario: Scenario, address: str) -> Result | None:
    """Run one scenario on as many Ray workers as it can use. Return None if the run died."""
    from p2pnode.simulations.cluster import trainers_on
    from p2pnode.simulations.seeds import run_all
    from p2pnode.simulations.training.distributed import single_process_keys

    if keys := single_process_keys(scenario):
        screen.message(
            f"{scenario.name}: a run with this {' and '.join(keys)} uses only one Ray worker; "
            "add --seeds or --compare to use more"
        )
        return run_all([scenario], ray=address)[0]
    with trainers_on(address) as make_trainers:
        return _run_locally(screen, scenario, make_trainers)


def _run_with_dashboard(screen: Screen, scenario: Scenario, address: str) -> bool:
    """Run one scenario with a live dashboard, and keep serving it until Ctrl-C."""
    from p2pnode.monitoring.dashboard.address import DashboardAddress
    from p2pnode.monitoring.dashboard.replay import SimulationReplay
    from p2pnode.monitoring.dashboard.server import DashboardServer
    from p2pnode.monitoring.web import in_thread
    from p2pnode.simulations.recording import describe_run, frame

    replay = SimulationReplay(describe_run(scenario))
    with in_thread(DashboardServer(replay, DashboardAddress.parse(address)), "dashboard") as page:
        screen.message(f"dashboard: {page.url}")
        result = _run_locally(
            screen, scenario, watch=lambda simulation: replay.buffer.add_frame(frame(simulation))
        )
        show_results(screen, {scenario.name: result}, several=False)
        screen.message("press Ctrl-C to stop the dashboard")
        with suppress(KeyboardInterrupt):
            threading.Event().wait()
    return result.ok


def _parse_compare(compare: str) -> tuple[str, list[str]]:
    """Split `key=a,b` into the key and its values."""
    key, equals, text = compare.partition("=")
    values = [value.strip() for value in re.split(r",(?![^[]*])", text)]  # A value may be a list.
    if not equals or not key or not all(values):
        raise ConfigError(
            f"invalid --compare value '{compare}': expected key=value,value, such as "
            "merge=FedAvg,VarianceCorrected.",
            code=ErrorCode.INVALID_VALUE,
            subject="--compare",
        )
    return key, values


@contextmanager
def _progress(
    screen: Screen, total: float, unit: str, label: str = ""
) -> Iterator[Callable[[float], None]]:
    """Yield a progress callback, which draws a bar on a terminal and prints lines otherwise."""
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


def _run_seeds(screen: Screen, options: SimulateOptions) -> bool:
    """Run all seeds and print the results. Return True if every check passed."""
    from p2pnode.simulations.seeds import repeat_command, run_seeds

    began = time.perf_counter()
    seeds = options.seed_range
    with _progress(screen, len(seeds), "seeds") as progress:
        runs = run_seeds(options.source, options.changes, seeds, progress=progress, ray=options.ray)
    failed = [run for run in runs if run["violations"]]
    for run in failed:
        run["repeat"] = repeat_command(options.source, options.changes, run["seed"])
    injected_faults = Counter[str]()
    for run in runs:
        injected_faults.update(run.get("injected_faults"))
    document = {
        "scenario": options.source,
        "first": seeds[0],
        "seeds": len(seeds),
        "failed": len(failed),
        "violations": sum(len(run["violations"]) for run in runs),
        "virtual_seconds": sum(run.get("virtual_seconds", 0.0) for run in runs),
        "wall_seconds": round(time.perf_counter() - began, 3),
        "events": sum(run.get("events", 0) for run in runs),
        "injected_faults": dict(sorted(injected_faults.items())),
        "runs": runs,
    }
    if screen.as_json:
        screen.document(document)
    else:
        screen.text(seeds_summary(document))
    for run in failed:
        screen.message(
            f"seed {run['seed']}: {run['violations'][0]}; repeat it with: {run['repeat']}"
        )
    return not failed
