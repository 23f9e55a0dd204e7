"""Train the same model with p2pnode, hivemind or Flower, and append the results.

    python -m benchmarks rivals p2pnode --rate 0.003 --kill 0 1
    python -m benchmarks rivals flower --python rivals-env/bin/python --rate 0.003 --interval 10

Makes one run for each combination of the options. It needs Linux with user namespaces, git, `ip`,
and Fashion-MNIST in `$P2PNODE_DATA/fashion-mnist`. See benchmarks/rivals/README.md.
"""

from __future__ import annotations

import argparse
import json
import os
import subprocess
import sys
import tempfile
from dataclasses import asdict, replace
from itertools import product
from pathlib import Path

from benchmarks import RESULTS, ROOT, store
from benchmarks.rivals.settings import BASELINES, STEPS, SYSTEMS, Run

PACKAGES = ("p2pnode", "protocols", "cli", "simulations")


def launch(runs: list[Run], *, python: Path, revision: str, results: Path) -> int:
    """Make the runs with a copy of p2pnode at `revision`, and return the exit status."""
    commit = _git("rev-parse", "--short=8", revision).decode().strip()
    origin = replace(store.current_origin(), commit=commit)
    command = ["unshare", "--map-root-user", "--net", str(python.absolute())]
    command += [
        "-m",
        "benchmarks.rivals.launcher",
        *(json.dumps(asdict(run)) for run in runs),
    ]
    with tempfile.TemporaryDirectory() as source:
        archive = _git("archive", commit, *PACKAGES)
        subprocess.run(["tar", "x"], input=archive, cwd=source, check=True)
        environment = os.environ | {
            "PYTHONPATH": f"{source}{os.pathsep}{ROOT}",
            "P2PNODE_DATA": os.path.abspath(os.environ["P2PNODE_DATA"]),
            "OMP_NUM_THREADS": "1",
            "FLWR_TELEMETRY_ENABLED": "0",
        }
        with subprocess.Popen(
            command, cwd=source, env=environment, stdout=subprocess.PIPE
        ) as child:
            assert child.stdout is not None
            for output in child.stdout:
                figures = json.loads(output)
                settings = figures.pop("run")
                case = [key for key in settings if key != "seed"]
                store.add(results, settings | figures, case=case, origin=origin)
                print(json.dumps(settings | figures), flush=True)
    return child.returncode


def _git(*arguments: str) -> bytes:
    return subprocess.check_output(["git", *arguments], cwd=ROOT)


def main() -> int:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("system", choices=SYSTEMS)
    parser.add_argument("--rate", type=float, nargs="+", required=True, help="learning rates")
    parser.add_argument("--interval", type=int, nargs="+", default=[0], help="steps per round")
    parser.add_argument("--momentum", type=float, nargs="+", default=[0.0], help="for FedAvgM")
    parser.add_argument(
        "--kill", type=int, nargs="+", choices=(0, 1), default=[0], help="1 kills a member"
    )
    parser.add_argument("--skewed", action="store_true", help="give each class to one member")
    parser.add_argument("--seeds", type=int, nargs="+", default=[1, 2, 3], help="0 is for tuning")
    parser.add_argument("--step-s", type=float, default=0.15, help="minimum duration of a step")
    parser.add_argument("--python", type=Path, default=sys.executable, help="the interpreter")
    parser.add_argument("--commit", default="HEAD", help="the revision of p2pnode to measure")
    parser.add_argument("--results", type=Path, default=RESULTS / "rivals.jsonl")
    options = parser.parse_args()
    if "P2PNODE_DATA" not in os.environ:
        parser.error("set P2PNODE_DATA to a directory that contains fashion-mnist/")
    is_rival = options.system in ("hivemind", "flower")
    if is_rival and any(interval < 1 or STEPS % interval for interval in options.interval):
        parser.error(f"{options.system} needs an --interval that divides {STEPS}")
    if options.system in BASELINES and any(options.kill):
        parser.error("--kill needs a system with several members")
    grid = product(options.kill, options.seeds, options.rate, options.interval, options.momentum)
    runs = [
        Run(
            system=options.system,
            rate=rate,
            interval=interval,
            momentum=momentum,
            step_s=options.step_s,
            kill=bool(kill),
            skewed=options.skewed,
            seed=seed,
        )
        for kill, seed, rate, interval, momentum in grid
    ]
    return launch(runs, python=options.python, revision=options.commit, results=options.results)


if __name__ == "__main__":
    sys.exit(main())
