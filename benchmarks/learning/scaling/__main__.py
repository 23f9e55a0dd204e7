"""Measures whether more members learn faster.

Each command makes one run for every combination of its options, whose values are separated by
commas. It appends the results to a file, and skips the runs that are already there.
"""

from __future__ import annotations

import argparse
import math
import sys
from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from itertools import product
from pathlib import Path

import torch

from benchmarks import store
from benchmarks.learning.scaling import baselines, fine_tune, processes, report, simulated
from benchmarks.learning.scaling.results import (
    RESULTS_FILE,
    Method,
    Result,
    Run,
    append_result,
    read_results,
)
from benchmarks.learning.scaling.workloads import WORKLOADS
from p2pnode import Shard

MEASUREMENTS: dict[Method, Callable[[Run], Result]] = {
    Method.ALONE: baselines.alone,
    Method.PARALLEL: baselines.parallel,
    Method.DILOCO: baselines.diloco,
    Method.SIMULATED: simulated.train,
    Method.PROCESSES: processes.train,
    Method.TIME_TO_ACCURACY: simulated.time_to_accuracy,
}
# The options that are fields of `Run`: the type of their values, and their help text.
OPTIONS: dict[str, tuple[type, str]] = {
    "seed": (int, "seeds of the initial weights, the data's division and its order"),
    "members": (int, "numbers of members"),
    "alpha": (float, "Dirichlet concentrations of the labels; 0 means IID"),
    "delay": (float, "rounds of 30 steps until an update has reached a typical peer"),
    "spread": (float, "step times differ from their mean by up to this fraction"),
    "kbit": (float, "upload bandwidths in kbit/s; 0 means 100 Mbit/s"),
    "unfiltered": (int, "1 switches the outlier filter off"),
}
# Each method's options besides the seed, with their defaults.
DEFAULTS: dict[Method, dict[str, str]] = {
    Method.ALONE: {},
    Method.PARALLEL: {"members": "2,4"},
    Method.DILOCO: {"members": "4", "alpha": "0"},
    Method.SIMULATED: {
        "members": "4",
        "alpha": "0",
        "delay": "0.2",
        "spread": "0",
        "kbit": "0",
        "unfiltered": "0",
    },
    Method.PROCESSES: {"members": "2", "alpha": "0"},
    Method.TIME_TO_ACCURACY: {"members": "10", "alpha": "0.3", "kbit": "0"},
}


def main(argv: Sequence[str] | None = None) -> None:
    """Run the command line."""
    arguments = _make_parser().parse_args(argv)
    if arguments.command == "report":
        results = read_results(arguments.results)
        print(report.tables(results))
        if arguments.plot is not None:
            report.plot(results, arguments.plot)
        return

    torch.set_num_threads(1)
    for run in _selected_runs(arguments):
        if run in read_results(arguments.results) and not arguments.force:
            print(f"skipped, because it is already done: {run}", file=sys.stderr)
            continue
        started = store.cpu_seconds()
        result = _measure(run)
        result = replace(result, cpu_s=store.cpu_seconds() - started)
        print(append_result(arguments.results, run, result), flush=True)


def _measure(run: Run) -> Result:
    if run.workload == fine_tune.NAME and run.method is not Method.PROCESSES:
        return fine_tune.baseline(run)
    return MEASUREMENTS[run.method](run)


def _selected_runs(arguments: argparse.Namespace) -> Iterator[Run]:
    method = Method(arguments.command)
    names = ["seed", *DEFAULTS[method]]
    for values in product(*(getattr(arguments, name) for name in names)):
        run = Run(
            workload=arguments.workload, method=method, **dict(zip(names, values, strict=True))
        )
        if method is Method.TIME_TO_ACCURACY:
            yield run
            continue
        steps = _steps(arguments, run)
        for length in arguments.length:
            yield replace(run, steps=round(length * steps))


def _steps(arguments: argparse.Namespace, run: Run) -> int:
    """Return the steps per member, before `--length` multiplies them."""
    if run.workload == fine_tune.NAME:
        return fine_tune.STEPS
    workload = WORKLOADS[run.workload]
    if arguments.epochs is None:
        return workload.steps
    samples = len(workload.source().part(Shard())[1])
    return arguments.epochs * math.ceil(samples / run.members / workload.batch_size)


def _make_parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(
        prog="python -m benchmarks.learning.scaling", description=__doc__
    )
    parser.add_argument("--results", type=Path, default=RESULTS_FILE, help="the results file")
    commands = parser.add_subparsers(dest="command", required=True)
    for method, measure in MEASUREMENTS.items():
        summary = (measure.__doc__ or "").splitlines()[0]
        command = commands.add_parser(
            method, help=summary, formatter_class=argparse.ArgumentDefaultsHelpFormatter
        )
        _add_run_options(command, method)
    command = commands.add_parser("report", help="Print the results as Markdown tables.")
    command.add_argument("--plot", type=Path, help="also plot loss against steps")
    return parser


def _add_run_options(command: argparse.ArgumentParser, method: Method) -> None:
    command.add_argument("--force", action="store_true", help="repeat runs that are done")
    for name, default in {"seed": "1,2,3", **DEFAULTS[method]}.items():
        kind, text = OPTIONS[name]
        command.add_argument(f"--{name}", type=_list_of(kind), default=default, help=text)
    if method is Method.TIME_TO_ACCURACY:
        command.set_defaults(workload=simulated.TIMED_TASK)
        return
    can_fine_tune = method in (Method.ALONE, Method.PARALLEL, Method.PROCESSES)
    command.add_argument(
        "workload", choices=[*WORKLOADS, fine_tune.NAME] if can_fine_tune else WORKLOADS
    )
    command.add_argument(
        "--length", type=_list_of(float), default="1", help="multiples of the usual steps"
    )
    command.add_argument("--epochs", type=int, help="replaces the usual steps, except for minilm")


def _list_of(kind: type) -> Callable[[str], list[float]]:
    def numbers(text: str) -> list[float]:
        return [kind(value) for value in text.split(",")]

    return numbers


if __name__ == "__main__":
    main()
