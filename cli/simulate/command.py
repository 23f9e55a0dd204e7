"""`p2pnode simulate`: run many nodes in virtual time.

It runs the same plans as `p2pnode.simulate`.

The `simulations` package imports torch, so it is imported only when the command runs.
"""

import re
import threading
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, redirect_stdout, suppress
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from p2pnode.cli.options import RAY, AsJson, Dashboard, check_writable
from p2pnode.cli.plot import check_file
from p2pnode.cli.render import ExitStatus, Screen, progress_lines
from p2pnode.cli.simulate.report import show_results
from p2pnode.errors import ConfigError, ErrorCode

if TYPE_CHECKING:
    from p2pnode.simulations.experiment.plan import Arm, Plan


def simulate(
    scenario: Annotated[
        str | None,
        typer.Argument(help="A TOML file, or the name of a built-in scenario, such as quickstart."),
    ] = None,
    task: Annotated[
        str | None,
        typer.Option(
            help="Simulate this task, with or without a scenario.", metavar="FILE.py:FUNCTION"
        ),
    ] = None,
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
                "Run once per value, e.g. merge=Mean,VarianceCorrected. "
                "Repeat the flag to run every combination."
            ),
            metavar="KEY=V,V",
        ),
    ] = None,
    as_json: AsJson = False,
    plot: Annotated[
        Path | None, typer.Option(help="Plot the learning curves.", metavar="FILE.png")
    ] = None,
    plot_bytes: Annotated[
        Path | None, typer.Option(help="Plot them against the traffic.", metavar="FILE.png")
    ] = None,
    out: Annotated[
        Path | None,
        typer.Option(help="Write the learning curves to a table.", metavar="FILE.csv"),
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
    baseline: Annotated[
        list[str] | None,
        typer.Option(
            help="Also run alone, pooled, fedavg, diloco, dpsgd, epidemic, sgp, choco, or your "
            "file.py:Method. Repeat the flag for several.",
            metavar="NAME",
        ),
    ] = None,
    full_size: Annotated[
        bool, typer.Option("--full-size", help="Run a paper's scenario at the size of that paper.")
    ] = False,
    ray: Annotated[
        str | None,
        typer.Option(
            RAY,
            metavar="[ADDRESS]",
            help=(
                "Run on a Ray cluster, with one worker for each arm and "
                "seed. A single run is split across workers if its mode allows it."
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
    latency and loss. The exit status is 1 if a run crashes, diverges or misses its target_accuracy.
    """
    from p2pnode.cli.simulate.split import show_split_table
    from p2pnode.cli.simulate.table_file import check_table

    screen = Screen(as_json)
    if scenario is None and (task is None or full_size):
        raise typer.BadParameter(
            "--full-size needs a scenario" if task else "give a scenario, or your task with --task"
        )
    if dashboard is not None or show_split:
        others: dict[str, object] = {
            "--compare": compare,
            "--seeds": seeds,
            "--out": out,
            "--ray": ray,
            "--baseline": baseline,
            "--plot-bytes": plot_bytes,
            "--baselines": with_baselines,
            "--plot": plot,
        }
        _check_single_run("--show-split" if dashboard is None else "--dashboard", others)
    plots = {axis: path for axis, path in (("steps", plot), ("bytes", plot_bytes)) if path}
    for path in plots.values():
        check_file(path)
    if out is not None:
        check_table(out)
        check_writable(out)

    from p2pnode.simulations.experiment.plan import make_plan
    from p2pnode.simulations.scenarios.groups import DEFAULT_BASELINES
    from p2pnode.simulations.scenarios.loading import ScenarioFile, parse_changes, read_file

    with redirect_stdout(screen.stderr):  # Keep a task's output out of the results.
        file = ScenarioFile() if scenario is None else read_file(scenario, full_size=full_size)
        plan = make_plan(
            file,
            parse_changes(changes or (), seed) | ({} if task is None else {"task": task}),
            compare=dict(map(_parse_compare, compare or ())),
            seeds=seeds,
            baselines=[*(DEFAULT_BASELINES if with_baselines else ()), *(baseline or ())] or None,
        )
        first = plan.arms[0]
        if dashboard is not None:
            ok = _run_with_dashboard(screen, first, dashboard)
        elif show_split:
            show_split_table(screen, first.scenarios[0])
            ok = True
        else:
            ok = _run_plan(screen, plan, ray=ray, plots=plots, out=out)
    raise typer.Exit(ExitStatus.OK if ok else ExitStatus.FAILED)


def _check_single_run(flag: str, others: Mapping[str, object]) -> None:
    """Reject the `others` flags that are set, because `flag` needs a single local run."""
    if conflicts := [name for name, value in others.items() if value]:
        raise ConfigError(
            f"{flag} only shows a single run on this machine",
            f"remove {' and '.join(conflicts)}",
            code=ErrorCode.CONFLICTING_SETTINGS,
            subject=conflicts[0],
        )


def _run_plan(
    screen: Screen, plan: Plan, *, ray: str | None, plots: Mapping[str, Path], out: Path | None
) -> bool:
    """Run an experiment, and report it. Return True if no run has failed."""
    from p2pnode.cli.simulate.table_file import write_table
    from p2pnode.simulations.experiment.runner import run_plan

    with _progress(screen, plan.arms[0].scenarios[0].name) as progress:
        result = run_plan(plan, workers=0, ray=ray, progress=progress)
    show_results(screen, result)
    # Write files last, so that the results are printed even if the disk is full.
    if result.runs and out is not None:
        write_table(result.curves, out)
    for axis, path in plots.items() if result.runs else ():
        result.plot(path, x=axis)
    return result.ok


def _run_with_dashboard(screen: Screen, arm: Arm, address: str) -> bool:
    """Run an arm's first seed with a live dashboard, and keep serving it until Ctrl-C."""
    from p2pnode.monitoring.dashboard.address import DashboardAddress
    from p2pnode.monitoring.dashboard.replay import SimulationReplay
    from p2pnode.monitoring.dashboard.server import DashboardServer
    from p2pnode.monitoring.web import in_thread
    from p2pnode.simulations.experiment.results import SimulationResult
    from p2pnode.simulations.recording import describe_run, frame
    from p2pnode.simulations.simulation import run

    scenario = arm.scenarios[0]
    replay = SimulationReplay(describe_run(scenario))
    with in_thread(DashboardServer(replay, DashboardAddress.parse(address)), "dashboard") as page:
        screen.message(f"dashboard: {page.url}")
        with _progress(screen, arm.label) as progress:
            outcome = run(
                scenario,
                lambda now: progress(now / scenario.seconds),
                lambda simulation: replay.buffer.add_frame(frame(simulation)),
            )
        result = SimulationResult([(replace(arm, scenarios=[scenario]), [outcome])])
        replay.finish(failures=result.failures, warnings=result.warnings)
        show_results(screen, result)
        screen.message("press Ctrl-C to stop the dashboard")
        with suppress(KeyboardInterrupt):
            threading.Event().wait()
    return result.ok


def _parse_compare(compare: str) -> tuple[str, list[object]]:
    """Split `key=a,b` into the key and its values."""
    from p2pnode.simulations.scenarios.loading import parse_value

    key, equals, text = compare.partition("=")
    # A value may have commas within brackets.
    values = [value.strip() for value in re.split(r",(?![^[({]*[])}])", text)]
    if not equals or not key or not all(values):
        raise ConfigError(
            f"invalid --compare value '{compare}': expected key=value,value, such as "
            "merge=Mean,VarianceCorrected.",
            code=ErrorCode.INVALID_VALUE,
            subject="--compare",
        )
    return key, list(map(parse_value, values))


@contextmanager
def _progress(screen: Screen, label: str) -> Iterator[Callable[[float], None]]:
    """Yield a callback for the finished fraction. It draws a bar on a terminal, or prints lines."""
    if not screen.stderr.isatty():
        yield progress_lines(screen, lambda done: f"{label}: {100 * done:.0f} % simulated")
        return
    from rich.console import Console
    from rich.progress import Progress

    with Progress(console=Console(file=screen.stderr), transient=True) as bar:
        task = bar.add_task(label, total=1.0)
        yield lambda done: bar.update(task, completed=done)
