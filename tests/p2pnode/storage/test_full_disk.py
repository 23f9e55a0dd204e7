"""D3: a temporary disk failure at any step loses nothing, and the node then continues.

By default, a few dozen steps are tried. Set `P2PNODE_DISK_SEEDS=20` to try every step with 20
failure durations.
"""

import os
import random
import shutil
import sqlite3
import subprocess
from collections.abc import Callable, Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from p2pnode.errors import ConfigError, ErrorCode
from p2pnode.storage.store import Store
from tests.support.power_cuts import logged
from tests.support.store_scenario import Told, first_day, second_day

SEEDS = int(os.environ.get("P2PNODE_DISK_SEEDS", "0"))
PLACES = 40  # by default
LASTS_MAX = 12  # consecutive failing steps
TRIES_MAX = 3 * LASTS_MAX
SMALL = 1 << 20


class Room:
    """Retries work until the disk accepts it. `seen` holds the errors raised in the meantime."""

    def __init__(self) -> None:
        self.seen: list[Exception] = []

    def __call__(self, work: Callable[[], Any]) -> Any:
        for _ in range(TRIES_MAX):
            try:
                return work()
            except (OSError, sqlite3.Error, ConfigError) as error:
                self.seen.append(error)
        return work()


def lived(directory: Path, failing: range) -> tuple[list[str], int, int]:
    """Run the scenario on a disk that fails these steps.

    Return the faults found, the errors encountered, and the steps requested.
    """
    directory.mkdir(mode=0o700)
    room = Room()
    told = Told()
    with logged(directory, failing) as log:
        first_day(directory, told.take, room)
        store = second_day(directory, told.take, room)
        store.close()
    wrong = [
        f"not one sentence: {error}"
        for error in room.seen
        if isinstance(error, ConfigError) and "\n" in error.headline
    ]
    return wrong + told.faults(directory), len(room.seen), log.tried


@pytest.mark.long
@pytest.mark.timeout(4 * 3600 if SEEDS else 300)
def test_temporary_disk_failure_loses_nothing(quick: Path) -> None:
    _, met, steps = lived(quick / "whole", range(0))
    assert met == 0
    rng = random.Random(6)
    places = [(step, rng.randint(1, LASTS_MAX)) for step in range(steps) for _ in range(SEEDS)]
    places = places or [(rng.randrange(steps), rng.randint(1, LASTS_MAX)) for _ in range(PLACES)]
    found = []
    errors = 0
    for step, lasts in places:
        wrong, met, _ = lived(quick / "node", range(step, step + lasts))
        shutil.rmtree(quick / "node")
        errors += met
        found += [f"{lasts} steps from {step} on: {problem}" for problem in wrong]
    assert found == []
    assert errors > len(places) / 2, "most failures are triggered"


# --- a real full disk -----------------------------------------------------------------------------


@pytest.fixture
def small(tmp_path: Path) -> Iterator[Path]:
    """A file system of one megabyte."""
    place = tmp_path / "small"
    place.mkdir()
    done = subprocess.run(
        ["mount", "-t", "tmpfs", "-o", f"size={SMALL},mode=700", "p2pnode-test", str(place)],
        capture_output=True,
        text=True,
        check=False,
    )
    if done.returncode:
        pytest.skip(f"no right to mount: {done.stderr.strip()}")
    yield place
    subprocess.run(["umount", "-l", str(place)], check=True)


def fill(directory: Path, name: str) -> None:
    """Fill the disk to the last byte."""
    with (directory / name).open("wb", buffering=0) as file:
        for size in (1 << 16, 1 << 12, 1 << 9, 1):
            try:
                while True:
                    file.write(b"x" * size)
            except OSError:
                continue


def test_store_survives_full_disk(small: Path) -> None:
    directory = small / "node"
    told = Told()
    directory.mkdir(mode=0o700)
    first_day(directory, told.take)
    store = Store(directory)
    store.put_note("before", "kept")
    fill(small, "one")

    def until_full() -> None:
        for n in range(2000):
            store.put_note(f"note {n}", "x" * 1000)

    with pytest.raises((OSError, sqlite3.Error), match=r"full|No space"):
        until_full()
    store.close()  # checkpoints the write-ahead log, which frees some space
    fill(small, "other")
    with closing(Store(directory)) as store:  # Reading takes no space.
        assert store.note("before") == "kept"
    for name in ("one", "other"):
        (small / name).unlink()
    assert told.faults(directory) == []


def test_read_only_disk_raises_one_line_error(small: Path) -> None:
    directory = small / "node"
    told = Told()
    directory.mkdir(mode=0o700)
    first_day(directory, told.take)
    subprocess.run(["mount", "-o", "remount,ro", str(small)], check=True)
    with pytest.raises(ConfigError) as caught:
        Store(directory)
    assert caught.value.code is ErrorCode.UNUSABLE_DATA_DIR
    assert "\n" not in caught.value.headline
    subprocess.run(["mount", "-o", "remount,rw", str(small)], check=True)
    assert told.faults(directory) == []
