"""The published results: one line of JSON per run, each with its own commit and traces."""

import json
import os
import platform
import subprocess
from collections.abc import Mapping
from dataclasses import asdict, dataclass, field
from datetime import UTC, datetime
from pathlib import Path

from benchmarks import BenchmarkError
from benchmarks.common.records import Record
from p2pnode.storage.durable import write_atomically

# What a figure may depend on. It must be committed, so that the figure's commit can repeat it.
CODE = (
    *("p2pnode", "protocols", "cli", "simulations", "deploy/bundle"),
    *("constraints.txt", ".ci/requirements-frameworks.txt"),
    *("benchmarks/*.py", "benchmarks/*.txt", "tests/virtual", "tests/support"),
)


def clean_commit(checkout: Path) -> str:
    """Return the current commit. Raises `BenchmarkError` unless all code is committed."""
    if changes := git(checkout, "status", "--porcelain", "--", *CODE):
        raise BenchmarkError(
            f"published figures must come from committed code, but these differ:\n{changes}",
            "commit them",
            "to try a change, run `python -m benchmarks measure`, which stores nothing",
        )
    return git(checkout, "rev-parse", "--short=8", "HEAD")


def _this_machine() -> str:
    return f"{platform.system()} {platform.machine()}, {os.cpu_count()} cores"


@dataclass(frozen=True, slots=True, kw_only=True)
class Result:
    """One seed of a measurement, which took `seconds`.

    Attributes:
        traces: Of what the row depends on, at `commit`. Without them, the result is stale.
        baselines: The entries of the cache of baselines that the run has used.
    """

    name: str
    seed: int
    commit: str
    machine: str = field(default_factory=_this_machine)
    date: str = field(default_factory=lambda: datetime.now(UTC).date().isoformat())
    seconds: int
    figures: Record
    traces: Mapping[str, str] = field(default_factory=dict)
    baselines: Record = field(default_factory=dict)


class Store:
    """The latest result of each row and seed in a file.

    Raises:
        BenchmarkError: The file is damaged.
    """

    def __init__(self, path: Path) -> None:
        self._path = path
        lines = path.read_text("utf-8").splitlines() if path.exists() else []
        results = (self._parse(line, number) for number, line in enumerate(lines, start=1))
        self._results = {(each.name, each.seed): each for each in results}

    def get(self, name: str, seed: int) -> Result | None:
        """Return the result of a run, whether it is current or stale."""
        return self._results.get((name, seed))

    def add(self, result: Result) -> None:
        """Store a result, in place of any earlier result of its row and seed."""
        self._results[result.name, result.seed] = result
        self._write()

    def baselines(self) -> Record:
        """Return the entries of the cache of baselines that any result has used."""
        results = self._results.values()
        return {key: value for each in results for key, value in each.baselines.items()}

    def _write(self) -> None:
        lines = [f"{json.dumps(asdict(each))}\n".encode() for each in self._results.values()]
        self._path.parent.mkdir(parents=True, exist_ok=True)
        write_atomically(self._path, lines)

    def _parse(self, line: str, number: int) -> Result:
        try:
            return Result(**json.loads(line))
        except (ValueError, TypeError) as error:
            raise BenchmarkError(
                f"line {number} of {self._path} is not a result: {error}",
                "delete that line; `release` then measures it again",
            ) from error


def git(checkout: Path, *arguments: str) -> str:
    """Return the output of a git command. Raises `BenchmarkError`."""
    try:
        return subprocess.check_output(["git", *arguments], cwd=checkout, text=True).rstrip()
    except (OSError, subprocess.CalledProcessError) as error:
        raise BenchmarkError(f"git has failed in {checkout}: {error}", "use a git clone") from error
