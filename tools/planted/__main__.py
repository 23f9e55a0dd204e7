"""Plant each bug in a copy of the tree, and report which tests catch it.

Usage: `python -m tools.planted [NAME …] [--json] [--jobs N]`.

A test that fails with a bug is run again without the bug, and counts only if it then passes. The
exit status is 0 if all bugs were caught, 1 if one escaped, and 2 if one could not be planted or
tested.
"""

import argparse
import json
import os
import re
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import asdict, dataclass
from pathlib import Path

from tools.planted.bugs import Bug, Misplanted, bugs, copy_tree

TEST_S_MAX = 120  # per test, because a bug may make it hang
RUN_S_MAX = 900  # per pytest run
FAILED = re.compile(r"^(?:FAILED|ERROR) (\S*tests/\S+\.py::.+?)(?: - .*)?$", re.MULTILINE)
COLLECTION = re.compile(r"^ERROR (\S*tests/\S+\.py)(?: - .*)?$", re.MULTILINE)
PYTEST_RAN = (0, 1)  # exit statuses that mean that the tests were found and ran


@dataclass(frozen=True, slots=True)
class Outcome:
    """The result for one bug.

    `caught_by` lists the tests that fail only with the bug. `wider` is True if only the area's
    suite caught it. `trouble` is the reason if the bug could not be tested.
    """

    name: str
    file: str
    why: str
    caught_by: tuple[str, ...]
    wider: bool
    trouble: str
    seconds: float

    @property
    def escaped(self) -> bool:
        return not self.caught_by and not self.trouble


def failing(tree: Path, tests: Iterable[str]) -> frozenset[str]:
    """Return the `tests` that fail in `tree`. Raises Misplanted if they cannot run."""
    command = [
        sys.executable,
        "-m",
        "pytest",
        "-q",
        "--tb=line",
        "-rfE",
        "-p",
        "no:cacheprovider",
        "--maxfail=6",
    ]
    environment = {
        name: value for name, value in os.environ.items() if name != "P2PNODE_TALLY"
    }  # these runs must not count toward the suite's figures
    environment |= {
        "PYTHONPATH": str(tree),
        "PYTHONDONTWRITEBYTECODE": "1",
        "COLUMNS": "1000",
        "COME_S": "30",
    }
    try:
        done = subprocess.run(
            [*command, f"--timeout={TEST_S_MAX}", *tests],
            cwd=tree,
            env=environment,
            capture_output=True,
            text=True,
            timeout=RUN_S_MAX,
        )
    except subprocess.TimeoutExpired:
        raise Misplanted(f"the tests {' '.join(tests)} take more than {RUN_S_MAX} s") from None
    if done.returncode not in PYTEST_RAN or COLLECTION.search(done.stdout):
        raise Misplanted(
            f"pytest {' '.join(tests)} ended with {done.returncode}:\n"
            f"{(done.stdout + done.stderr)[-2000:]}"
        )
    return frozenset(FAILED.findall(done.stdout))


def caught_in(bug: Bug, tests: tuple[str, ...], sound: Path) -> tuple[str, ...]:
    """Return the `tests` that fail with the bug and pass without it."""
    with tempfile.TemporaryDirectory(prefix="planted-") as directory:
        tree = Path(directory) / "tree"
        shutil.copytree(sound, tree, symlinks=True)
        bug.plant(tree)
        found = failing(tree, tests)
    return tuple(sorted(found - failing(sound, found))) if found else ()


def try_out(bug: Bug, sound: Path) -> Outcome:
    """Plant a bug and run its tests, then the area's suite if they all pass."""
    began = time.monotonic()
    caught: tuple[str, ...] = ()
    wider = False
    trouble = ""
    try:
        caught = caught_in(bug, bug.tests, sound)
        if not caught and bug.area:
            caught = caught_in(bug, bug.area, sound)
            wider = True
    except Misplanted as error:
        trouble = str(error)
    return Outcome(
        bug.name, bug.file, bug.why, caught, wider, trouble, round(time.monotonic() - began, 1)
    )


def tell(outcome: Outcome) -> None:
    """Print a progress line for a bug."""
    if outcome.trouble:
        print(f"not tried {outcome.trouble}", file=sys.stderr, flush=True)
        return
    by = ", ".join(outcome.caught_by) or "nothing: write the test that would"
    note = (
        " (not by the tests that are listed for it)" if outcome.wider and outcome.caught_by else ""
    )
    print(
        f"{'ESCAPED' if outcome.escaped else 'caught ':7} {outcome.name}: by {by}{note}",
        file=sys.stderr,
        flush=True,
    )


def chosen(names: list[str]) -> tuple[Bug, ...]:
    """Return the named bugs, or all bugs if no name is given."""
    known = {bug.name: bug for bug in bugs()}
    if unknown := [name for name in names if name not in known]:
        raise Misplanted(f"no bug is called {unknown[0]}; there are: {', '.join(known)}")
    return tuple(known[name] for name in names) if names else tuple(known.values())


def main(arguments: list[str]) -> int:
    """Run the selected bugs, and return the exit status."""
    parser = argparse.ArgumentParser(
        prog="python -m tools.planted", description=__doc__.splitlines()[0] if __doc__ else None
    )
    parser.add_argument("names", nargs="*", metavar="NAME", help="which bugs; all without a name")
    parser.add_argument("--json", action="store_true", help="one JSON document on stdout")
    parser.add_argument(
        "--jobs",
        type=int,
        default=os.cpu_count() or 1,
        help="bugs tried at a time (the cores of this machine)",
    )
    options = parser.parse_args(arguments)
    try:
        picked = chosen(options.names)
    except Misplanted as error:
        parser.error(str(error))
    outcomes: list[Outcome] = []
    with (
        tempfile.TemporaryDirectory(prefix="planted-") as directory,
        ThreadPoolExecutor(options.jobs) as pool,
    ):
        copy_tree(sound := Path(directory))
        for outcome in pool.map(lambda bug: try_out(bug, sound), picked):
            outcomes.append(outcome)
            tell(outcome)
    escaped = sum(outcome.escaped for outcome in outcomes)
    troubled = sum(bool(outcome.trouble) for outcome in outcomes)
    if options.json:
        print(
            json.dumps(
                [asdict(outcome) | {"escaped": outcome.escaped} for outcome in outcomes], indent=2
            )
        )
    print(
        f"{escaped} of {len(outcomes) - troubled} escaped, {troubled} could not be tried",
        file=sys.stderr,
    )
    return 2 if troubled else 1 if escaped else 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
