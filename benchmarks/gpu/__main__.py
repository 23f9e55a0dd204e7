"""Measures learning and cost on a real GPU, with models of 11 M to 1 B parameters.

    python -m benchmarks gpu --json gpu.jsonl --jobs 5
    python -m benchmarks gpu quality/gpt11 --arms p2pnode diloco:0.4:0.9 --seed 2
    python -m benchmarks gpu cost/124M-padded --logs logs --profile
    python -m benchmarks gpu tiny --device cpu

All members share one device, and talk over loopback. Each figure is that of the worst member. The
exit status is 1 if a case has failed or timed out.
"""

import argparse
import json
import shutil
import sys
import tomllib
from contextlib import closing, suppress
from pathlib import Path
from typing import Any

import torch

from benchmarks import ROOT, BenchmarkError
from benchmarks.common.records import Record
from benchmarks.gpu.launcher import PROFILER, Options, run_cases
from benchmarks.gpu.rows import ARMS, INTERVAL_STEPS, ROWS, Case, CostRow, check_arm, select_rows
from benchmarks.store import git

WARNINGS_SHOWN = 4  # The JSON file has all.


def parse_arguments(arguments: list[str] | None) -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        prog="python -m benchmarks gpu",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    add = parser.add_argument
    add("rows", nargs="*", metavar="ROW", help="a row or a group; by default, quality and cost")
    add("--list", action="store_true", help="print the rows")
    add("--device", default="cuda", choices=("cuda", "cpu"))
    add("--json", type=Path, metavar="FILE", help="append each result to this file, as a line")
    add("--arms", nargs="+", default=ARMS, help=f"{', '.join(ARMS)}, or diloco:RATE:MOMENTUM")
    add("--steps", type=_positive, help="of each member, instead of the row's")
    add("--seed", type=int, default=1)
    add("--interval", type=_positive, default=INTERVAL_STEPS, help="H of DiLoCo and FedAvg")
    add("--set", type=_setting, action="append", metavar="KEY=VALUE", help="a setting of p2pnode")
    add("--jobs", type=_positive, default=1, help="arms of quality that run at once")
    add("--timeout", type=_positive, default=600, metavar="SECONDS", help="for each arm")
    add("--logs", type=Path, metavar="DIRECTORY", help="keep the members' logs there")
    add("--profile", action="store_true", help="add py-spy's profile of one member to the logs")
    return parser.parse_args(arguments)


def list_cases(args: argparse.Namespace) -> list[Case]:
    """Return the selected arms of the selected rows. A row of cost has only p2pnode."""
    for arm in args.arms:
        check_arm(arm)
    return [
        Case(
            row=name,
            arm=arm,
            steps=args.steps or ROWS[name].steps,
            seed=args.seed,
            device=args.device,
            interval=args.interval,
            config=dict(args.set or ()),
        )
        for name in select_rows(args.rows)
        for arm in (["p2pnode"] if isinstance(ROWS[name], CostRow) else args.arms)
    ]


def describe_machine(device: str) -> Record:
    """Return what the figures depend on. Raises `BenchmarkError` if the device is missing."""
    if device == "cuda" and not torch.cuda.is_available():
        raise BenchmarkError("torch finds no GPU", "to rehearse, pass `tiny --device cpu`")
    commit = None
    if (ROOT / ".git").exists():
        with suppress(BenchmarkError):
            commit = git(ROOT, "describe", "--always", "--dirty", "--abbrev=8", "--exclude=*")
    gpu = torch.cuda.get_device_name() if device == "cuda" else None
    return {"gpu": gpu, "torch": str(torch.__version__), "commit": commit}


def format_result(result: Record) -> str:
    """Return a line of figures, followed by the warnings and the log of a failure."""
    figures = [
        f"{name}={value:.5g}" if isinstance(value, float) else f"{name}={value}"
        for name, value in result.items()
        if name not in Case.__dataclass_fields__ and not isinstance(value, list)
    ]
    warnings = result["warnings"]
    head = f"{result['row']} {result['arm']}: {' '.join(figures)} warnings={len(warnings)}"
    return "\n  ".join([head, *warnings[:WARNINGS_SHOWN], *result.get("log", ())])


def main(arguments: list[str] | None = None) -> int:
    args = parse_arguments(arguments)
    if args.list:
        for name in select_rows(args.rows) if args.rows else ROWS:
            print(f"{name:22} {ROWS[name]}")
        return 0
    if args.profile and (args.logs is None or shutil.which(PROFILER[0]) is None):
        raise BenchmarkError("--profile needs --logs and py-spy")
    cases = list_cases(args)
    machine = describe_machine(args.device)
    if args.json is not None:
        args.json.parent.mkdir(parents=True, exist_ok=True)
        args.json.touch()  # A wrong path fails now, and not after the first result.
    print(" ".join(f"{name}={value}" for name, value in machine.items()), flush=True)

    options = Options(
        jobs=args.jobs, timeout_s=args.timeout, logs=args.logs, is_profiled=args.profile
    )
    has_failed = False
    with closing(run_cases(cases, options)) as results:
        for result in results:
            has_failed |= "failure" in result
            print(format_result(result), flush=True)
            if args.json is not None:
                with args.json.open("a", encoding="utf-8") as file:
                    print(json.dumps(result | machine), file=file)
    return int(has_failed)


def _positive(text: str) -> int:
    if not text.isdecimal() or int(text) == 0:
        raise argparse.ArgumentTypeError(f"expected a positive integer, found {text!r}")
    return int(text)


def _setting(text: str) -> tuple[str, Any]:
    key, separator, value = text.partition("=")
    if not separator:
        raise argparse.ArgumentTypeError(f"expected KEY=VALUE, found {text!r}")
    try:
        return key, tomllib.loads(f"value = {value}")["value"]
    except tomllib.TOMLDecodeError:
        return key, value


if __name__ == "__main__":
    sys.exit(main())
