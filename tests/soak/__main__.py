"""Run the long form of the soak tests and print a report.

Usage: `python -m tests.soak [NAME …] [--kills N] [--terms N] [--minutes M] [--json]`. The exit
status is 1 if anything failed, and 2 for an unknown name.
"""

from __future__ import annotations

import argparse
import json
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

from tests.soak import full_disk
from tests.soak.apart import apart
from tests.soak.counts import Outcome
from tests.soak.daemon import TASK, SoakError
from tests.soak.faulty import behind_proxies, faulty
from tests.soak.kills import TOGETHER_S_MAX, Findings, kills
from tests.soak.pauses import hangs, pauses
from tests.soak.shared_model import shared_model
from tests.soak.slopes import soak
from tests.soak.swarm import Swarm, swarm
from tests.soak.terms import terms
from tests.soak.trainer_deaths import trainer_deaths
from tests.support import nat_lab

VICTIMS = 4  # in addition to the observer
MODELS_SHARE = 0.25  # Of the kills. The others hit daemons in the default mode, `sparse`.
PAUSES_S = (1, 2, 5, 10, 20, 30, 45, 60)

Run = Callable[[argparse.Namespace, Path, Outcome], object]


@contextmanager
def _watched(directory: Path, outcome: Outcome, mode: str = "sparse") -> Iterator[Swarm]:
    """Start a swarm, and check its logs and error counters at the end."""
    with swarm(directory, VICTIMS, mode=mode) as made:
        yield made
        wrong = [*made.errors(), *made.wrong()]
        outcome.tried("exceptions in logs", "; ".join(wrong))


def _kills(options: argparse.Namespace, directory: Path, outcome: Outcome) -> None:
    in_models = int(MODELS_SHARE * options.kills)
    found = Findings()
    for mode, count in (("sparse", options.kills - in_models), ("models", in_models)):
        if count:
            (directory / mode).mkdir()
            with _watched(directory / mode, outcome, mode) as made:
                kills(made, count, outcome, options.seed, found)


def _terms(options: argparse.Namespace, directory: Path, outcome: Outcome) -> None:
    with _watched(directory, outcome) as made:
        terms(made, options.terms, outcome, options.seed)
        made.agree(TOGETHER_S_MAX)


def _trainer(options: argparse.Namespace, directory: Path, outcome: Outcome) -> None:
    with _watched(directory, outcome) as made:
        trainer_deaths(made, options.deaths, outcome, options.seed)
        made.agree(TOGETHER_S_MAX)


def _pauses(options: argparse.Namespace, directory: Path, outcome: Outcome) -> None:
    with _watched(directory, outcome, "models") as made:  # Only whole models become stale.
        pauses(made, list(PAUSES_S), outcome)


def _hangs(options: argparse.Namespace, directory: Path, outcome: Outcome) -> None:
    with _watched(directory, outcome) as made:
        hangs(made, options.hangs, outcome)


def _proxy(options: argparse.Namespace, directory: Path, outcome: Outcome) -> None:
    with behind_proxies(directory, VICTIMS, mode="sparse") as (made, proxies):
        faulty(made, proxies, 60 * options.minutes, outcome, options.seed)
        made.agree(TOGETHER_S_MAX)


def _soak(options: argparse.Namespace, directory: Path, outcome: Outcome) -> None:
    with _watched(directory, outcome) as made:
        soak(made, options.minutes, outcome)


def _disk(options: argparse.Namespace, directory: Path, outcome: Outcome) -> None:
    outcome.skipped = full_disk.why_not()
    if outcome.skipped:
        return
    full_disk.full_disk(directory, options.fills, outcome)


def _namespaces(options: argparse.Namespace, directory: Path, outcome: Outcome) -> None:
    outcome.skipped = nat_lab.why_not()
    if outcome.skipped:
        return
    apart(directory, outcome, options.partitions)


def _common(options: argparse.Namespace, directory: Path, outcome: Outcome) -> None:
    outcome.skipped = nat_lab.why_not()
    if outcome.skipped:
        return
    shared_model(directory, outcome, options.task, 60 * options.minutes)


RUNS: dict[str, Run] = {
    "kills": _kills,
    "pauses": _pauses,
    "hangs": _hangs,
    "proxy": _proxy,
    "disk": _disk,
    "terms": _terms,
    "trainer": _trainer,
    "namespaces": _namespaces,
    "common": _common,
    "soak": _soak,
}


def _options(argv: list[str]) -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        prog="python -m tests.soak", description="Inject faults into real daemons."
    )
    parser.add_argument(
        "names", nargs="*", metavar="NAME", help=f"what to do: {', '.join(RUNS)} (default: all)"
    )
    parser.add_argument("--kills", type=int, default=200, help="SIGKILLs of daemons (200)")
    parser.add_argument("--terms", type=int, default=500, help="SIGTERMs (500)")
    parser.add_argument(
        "--deaths", type=int, default=100, help="SIGKILLs of training processes (100)"
    )
    parser.add_argument(
        "--hangs", type=int, default=8, help="training processes that are stopped for good (8)"
    )
    parser.add_argument(
        "--fills", type=int, default=20, help="times that the disk is filled and freed (20)"
    )
    parser.add_argument(
        "--partitions", type=int, default=3, help="partitions between namespaces (3)"
    )
    parser.add_argument(
        "--minutes",
        type=float,
        default=5.0,
        help="of faulty proxies, of a shared model, and of the soak (5)",
    )
    parser.add_argument(
        "--task", default=TASK, help="what a shared model learns (two classes of points)"
    )
    parser.add_argument("--seed", type=int, default=0, help="of instants and faults (0)")
    parser.add_argument("--json", action="store_true", help="one JSON document a name on stdout")
    parser.add_argument("--keep", metavar="DIR", help="leave data directories and logs there")
    options = parser.parse_args(argv)
    if unknown := set(options.names) - set(RUNS):
        parser.error(f"{', '.join(sorted(unknown))}: choose from {', '.join(RUNS)}")
    return options


def _one(name: str, options: argparse.Namespace, directory: Path) -> Outcome:
    """Run a scenario. A scenario that cannot start also counts as a failure."""
    outcome = Outcome(name)
    began = time.monotonic()
    directory.mkdir(parents=True)
    try:
        RUNS[name](options, directory, outcome)
    except SoakError as error:
        outcome.tried(name, str(error))
    outcome.figures["took_s"] = round(time.monotonic() - began, 1)
    return outcome


def _show(outcome: Outcome) -> None:
    for key, (failed, of) in outcome.counts.items():
        print(f"{outcome.name:<11} {key:<24} {failed} of {of} failed")
    if outcome.skipped:
        print(f"{outcome.name:<11} skipped: {outcome.skipped}")
    for key, value in outcome.figures.items():
        for line in (
            value if isinstance(value, list) and value and isinstance(value[0], dict) else [value]
        ):
            print(f"{'':<11} {key:<36} {line}")
    for complaint in outcome.complaints:
        print(f"{'':<11} ! {complaint}")


def main(argv: list[str]) -> int:
    """Run the requested scenarios, and return the exit status."""
    options = _options(argv)
    failed = 0
    with tempfile.TemporaryDirectory(prefix="soak-") as made:
        directory = Path(options.keep or made).resolve()
        for name in options.names or RUNS:
            outcome = _one(name, options, directory / name)
            failed += outcome.failed
            if options.json:
                print(json.dumps(outcome.document()), flush=True)
            else:
                _show(outcome)
    return 1 if failed else 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
