"""D2: acknowledged writes survive a power failure after any disk operation.

By default, a few hundred crash points are drawn with a fixed seed. Set `P2PNODE_CRASH_SEEDS=100` to
try every step with 100 seeds.
"""

import os
import random
import shutil
import sqlite3
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from p2pnode.storage.store import Store
from tests.support.power_cuts import FATES, Disk, Log, laid_out, logged, reaches_sqlite
from tests.support.runs import run_directory
from tests.support.store_scenario import Ack, Told, first_day, second_day

SEEDS = int(os.environ.get("P2PNODE_CRASH_SEEDS", "0"))
POINTS = 40  # per scenario, by default


def fresh(directory: Path) -> None:
    directory.mkdir(mode=0o700)


def both_days(directory: Path, ack: Ack) -> Store:
    first_day(directory, ack)
    return second_day(directory, ack)


def fixed(directory: Path, ack: Ack) -> Store:
    """Replace damaged databases. Only the ledger, which peers resend, may be lost."""
    for what, told in _FIRST_DAY:
        if what not in ("run", "cut"):
            ack(what, told)
    return second_day(directory, ack)


_FIRST_DAY: list[tuple[str, Any]] = []


def damaged(directory: Path) -> None:
    directory.mkdir(mode=0o700)
    _FIRST_DAY.clear()
    first_day(directory, lambda what, told: _FIRST_DAY.append((what, told)))
    for path in (directory / "state.db", run_directory(directory) / "ledger.db"):
        with sqlite3.connect(path) as db:
            db.execute("CREATE TABLE strange (x)")
        db.close()


def content(directory: Path) -> dict[str, bytes | None]:
    return {
        str(path): path.read_bytes() if path.is_file() else None
        for path in sorted(directory.rglob("*"))
    }


def points(count: int) -> Iterator[tuple[int, int]]:
    """Return the (step, seed) of each trial."""
    if SEEDS:
        yield from ((step, seed) for step in range(count + 1) for seed in range(SEEDS))
    else:
        rng = random.Random(count)
        yield from (
            (step, rng.randrange(10_000))
            for step in sorted(rng.choices(range(count + 1), k=POINTS))
        )


def test_records_sqlite_writes(tmp_path: Path) -> None:
    assert reaches_sqlite(tmp_path) > 10


@pytest.mark.timeout(4 * 3600 if SEEDS else 300)
@pytest.mark.parametrize(("begin", "life"), [(fresh, both_days), (damaged, fixed)])
def test_recovers_last_good_state_after_any_power_cut(
    tmp_path: Path, quick: Path, begin: Callable[[Path], None], life: Callable[[Path, Ack], Store]
) -> None:
    base = tmp_path / "node"
    begin(base)
    before = content(base)
    with logged(base) as log:
        store = life(base, log.ack)
        steps = list(log.steps)
        store.close()
    found: list[str] = []
    tried = 0
    disk = Disk(str(base), before)
    told = Told()
    done = 0
    for step, seed in points(len(steps)):
        for operation in steps[done:step]:
            told.take(operation.path, operation.told) if operation.kind == "ack" else disk.take(
                operation
            )
        done = step
        found += [
            f"step {step}, seed {seed}: {fault}"
            for fault in faults(disk, told, log, quick / "node", seed)
        ]
        tried += 1
    assert found == []
    assert tried >= POINTS


def faults(disk: Disk, told: Told, log: Log, place: Path, seed: int) -> list[str]:
    """Return the faults found after a power cut at this point."""
    rng = random.Random(seed)
    fate = FATES[seed % len(FATES)]
    laid_out(disk.cut(fate, rng), log.base, place)
    try:
        return [f"({fate}) {fault}" for fault in told.faults(place)]
    finally:
        shutil.rmtree(place)
