"""The published results: one line of JSON per run, all from the same state of the product."""

import hashlib
import json
import os
import platform
import subprocess
from collections.abc import Collection, Sequence
from dataclasses import asdict, dataclass
from datetime import UTC, datetime
from pathlib import Path
from typing import Self

from benchmarks import BenchmarkError
from benchmarks.common.records import Record
from p2pnode.storage.durable import write_atomically

PINS = ("constraints.txt", ".ci/requirements-frameworks.txt")
PRODUCT = ("p2pnode", "protocols", "cli", "simulations", "deploy/bundle", *PINS)
# What a figure may also depend on. It must be committed, but may change between two runs.
INSTRUMENTS = ("benchmarks/*.py", "benchmarks/*.txt", "tests/virtual", "tests/support")


@dataclass(frozen=True, slots=True, kw_only=True)
class Code:
    """The state of a checkout. `product` is a digest of the files in `PRODUCT`."""

    commit: str
    product: str

    @classmethod
    def read(cls, checkout: Path, *, instruments: Sequence[str] = INSTRUMENTS) -> Self:
        """Return the current state. Raises `BenchmarkError` unless all code is committed."""
        if changes := git(checkout, "status", "--porcelain", "--", *PRODUCT, *instruments):
            raise BenchmarkError(
                f"published figures must come from committed code, but these differ:\n{changes}",
                "commit them",
                "to try a change, run `python -m benchmarks measure`, which stores nothing",
            )
        trees = git(checkout, "ls-tree", "HEAD", *PRODUCT)
        return cls(
            commit=git(checkout, "rev-parse", "--short=8", "HEAD"),
            product=hashlib.sha256(trees.encode()).hexdigest()[:16],
        )


@dataclass(frozen=True, slots=True, kw_only=True)
class Result:
    """One seed of a measurement, which took `seconds`. See `Code` for `commit` and `product`."""

    name: str
    seed: int
    commit: str
    product: str
    machine: str
    date: str
    seconds: int
    figures: Record


class Store:
    """The results in a file, oldest first.

    Raises:
        BenchmarkError: The file is damaged, or mixes results from different product code.
    """

    def __init__(self, path: Path) -> None:
        self._path = path
        lines = path.read_text("utf-8").splitlines() if path.exists() else []
        self.results = [self._parse(line, number) for number, line in enumerate(lines, start=1)]
        for result in self.results:
            self.check(Code(commit=result.commit, product=result.product))

    def check(self, code: Code) -> None:
        """Raise `BenchmarkError` if the stored results come from other product code."""
        if self.results and self.results[0].product != code.product:
            stored = self.results[0].commit
            raise BenchmarkError(
                f"{self._path.name} has results of {stored}, and the product differs at "
                f"{code.commit}",
                "to discard them and measure everything again, run `release --restart`",
                "to try a change, run `python -m benchmarks measure`, which stores nothing",
            )

    def add(self, name: str, seed: int, figures: Record, *, code: Code, seconds: float) -> None:
        """Store a run. Raises like `check`."""
        self.check(code)
        result = Result(
            name=name,
            seed=seed,
            **asdict(code),
            machine=f"{platform.system()} {platform.machine()}, {os.cpu_count()} cores",
            date=datetime.now(UTC).date().isoformat(),
            seconds=round(seconds),
            figures=figures,
        )
        self.results.append(result)
        self._write()

    def discard(self, names: Collection[str]) -> None:
        """Remove all seeds of some measurements."""
        self.results = [each for each in self.results if each.name not in names]
        self._write()

    def runs(self, name: str) -> dict[int, Record]:
        """Return the figures of a measurement by seed."""
        return {each.seed: each.figures for each in self.results if each.name == name}

    def _write(self) -> None:
        lines = [f"{json.dumps(asdict(each))}\n".encode() for each in self.results]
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
