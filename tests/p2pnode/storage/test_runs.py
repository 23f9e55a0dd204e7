"""The runs in a data directory: their names, their records, archiving, and power cuts."""

import random
import re
import shutil
from contextlib import closing
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from p2pnode.errors import ErrorCode
from p2pnode.protocols.encoding.metadata import Metadata
from p2pnode.storage.checkpoints import Checkpoints, list_checkpoints
from p2pnode.storage.directory import INITIAL_WEIGHTS_FILE, METADATA_FILE, RUN_FILE, RUNS
from p2pnode.storage.metadata import header_with, stored_metadata
from p2pnode.storage.runs import (
    BLOBS,
    INTERRUPTED_RUNS_MAX,
    Run,
    RunEnd,
    RunState,
    archive_old_runs,
    create_run,
    data_directory_of,
    find_run,
    left_runs,
    read_runs,
    save_run,
)
from p2pnode.storage.store import Store
from tests.support.errors import raises
from tests.support.ledger_store import checkpoint_file
from tests.support.power_cuts import FATES, Disk, Fate, laid_out, logged
from tests.support.runs import open_store
from tests.support.specimens import Specimen
from tests.support.store_scenario import checkpoint

METADATA = Metadata.of({"vocabulary": ["a", "the"]})
ARCHIVED_FILES = {RUN_FILE, METADATA_FILE, "00000002.note", "00000002.safetensors"}


@pytest.fixture
def data_dir(tmp_path: Path) -> Path:
    directory = tmp_path / "node"
    Store(directory).close()
    return directory


def begin(data_dir: Path, name: str, **fields: Any) -> Run:
    order = len(read_runs(data_dir))
    run = create_run(data_dir, name=name, run_id=order.to_bytes(8), swarm_id=b"swarm")
    run = replace(run, **{"state": RunState.ALONE, "order": order} | fields)
    save_run(run)
    return run


def finished_run(data_dir: Path) -> Run:
    """Return a run that has initial weights, a ledger, a blob and two checkpoints."""
    run = begin(data_dir, "old", end=RunEnd.LEFT)
    (run.directory / INITIAL_WEIGHTS_FILE).write_bytes(header_with(METADATA))
    (run.directory / BLOBS).mkdir()
    (run.directory / BLOBS / "model").touch()
    checkpoint_file(run.directory, b"sum")
    with closing(open_store(data_dir)) as store:
        for _ in range(2):
            checkpoint(store, lambda *_: None)
    return run


def files_of(run: Run) -> set[str]:
    return {path.name for path in run.directory.rglob("*") if path.is_file()}


@pytest.mark.parametrize(
    "name",
    [
        "",
        "..",
        "../../outside",
        "/etc/passwd",
        "a\\b",
        "\0",
        "\x1b[2J\n",
        "*",
        "語" * 42,
        "9" * 300,
    ],
)
def test_any_name_gets_a_plain_directory_of_its_own(data_dir: Path, name: str) -> None:
    runs = [begin(data_dir, name) for _ in range(2)]
    assert read_runs(data_dir) == runs
    for number, run in enumerate(runs, 1):
        assert run.name == name
        assert run.directory.resolve().parent == data_dir / RUNS
        assert re.fullmatch(rf"000{number}-[A-Za-z0-9.=-]{{1,40}}", run.directory.name)
        assert data_directory_of(run.directory) == data_dir


def test_a_run_that_never_began_is_hidden_and_then_replaced(data_dir: Path) -> None:
    first = begin(data_dir, "first")
    abandoned = begin(data_dir, "second", state=RunState.JOINING)
    (abandoned.directory / INITIAL_WEIGHTS_FILE).touch()
    assert read_runs(data_dir) == [first]
    second = begin(data_dir, "second")
    assert sorted((data_dir / RUNS).iterdir()) == [first.directory, second.directory]
    assert files_of(second) == {RUN_FILE}


def test_finds_the_run_of_a_name_or_label_that_was_entered_last(data_dir: Path) -> None:
    resumed = begin(data_dir, "fold", order=9)
    begin(data_dir, "fold")
    unnamed = begin(data_dir, "")
    runs = read_runs(data_dir)
    assert find_run(runs, "fold") == find_run(runs, None) == resumed
    assert find_run(runs, "") == find_run(runs, "unnamed-3") == unnamed
    assert find_run(runs, "other") is None


def test_a_run_that_is_continued_does_not_count_as_finished(data_dir: Path) -> None:
    first, second, third = (begin(data_dir, name, end=RunEnd.LEFT) for name in "abc")
    begin(data_dir, "c", id=third.id)
    assert left_runs(read_runs(data_dir), continued=None) == [first, second]
    assert left_runs(read_runs(data_dir), continued=first) == [second]


def test_runs_move_with_their_data_directory(data_dir: Path) -> None:
    run = begin(data_dir, "fold")
    moved = data_dir.rename(data_dir.with_name("moved"))
    assert read_runs(moved) == [replace(run, directory=moved / RUNS / run.directory.name)]


def test_a_damaged_or_missing_record_is_refused_until_its_run_is_moved(data_dir: Path) -> None:
    run = finished_run(data_dir)
    path = run.directory / RUN_FILE
    path.write_bytes(path.read_bytes().replace(b"old", b"odd"))
    with raises(ErrorCode.UNREADABLE_FILE, str(path)):
        read_runs(data_dir)
    path.unlink()
    with raises(ErrorCode.UNREADABLE_FILE, str(path)):
        read_runs(data_dir)
    run.directory.rename(data_dir / "given up")
    assert read_runs(data_dir) == []


def test_a_run_that_was_given_up_before_an_upgrade_stays_so(tmp_path: Path) -> None:
    data_dir = Specimen(3, "rollback").unpack(tmp_path) / "ann"
    first, second = read_runs(data_dir)
    (first.directory / RUN_FILE).unlink()
    assert read_runs(data_dir) == [second]


def test_archiving_keeps_the_final_model_and_the_metadata(data_dir: Path) -> None:
    old = finished_run(data_dir)
    latest = finished_run(data_dir)
    files = files_of(latest)
    assert archive_old_runs(data_dir) == [replace(old, is_archived=True)]
    assert files_of(old) == ARCHIVED_FILES
    assert stored_metadata(old.directory) == METADATA
    assert files_of(latest) == files
    assert archive_old_runs(data_dir) == []


def test_archiving_keeps_the_fallback_of_a_damaged_final_model(data_dir: Path) -> None:
    old = finished_run(data_dir)
    Checkpoints(old.directory, []).path(2).write_bytes(b"damaged")
    begin(data_dir, "new")
    archive_old_runs(data_dir)
    checkpoints = Checkpoints(old.directory, [])
    assert checkpoints.newest_path == checkpoints.path(1)


@pytest.mark.parametrize("unsaved_steps", [0, 1])
def test_a_run_keeps_its_ledger_if_its_last_checkpoint_has_failed(
    data_dir: Path, unsaved_steps: int
) -> None:
    old = finished_run(data_dir)
    newest, _ = list_checkpoints(old.directory)
    save_run(replace(old, final_steps=newest.steps + unsaved_steps))
    files = files_of(old)
    begin(data_dir, "new")
    archive_old_runs(data_dir)
    assert files_of(old) == (files if unsaved_steps else ARCHIVED_FILES)


def test_only_the_latest_interrupted_runs_stay_resumable(data_dir: Path) -> None:
    oldest, *_ = [begin(data_dir, "") for _ in range(INTERRUPTED_RUNS_MAX + 2)]
    assert archive_old_runs(data_dir) == [replace(oldest, is_archived=True)]


@pytest.mark.parametrize("fate", FATES)
def test_a_power_cut_between_runs_loses_no_model_and_leaks_no_ledger(
    data_dir: Path, fate: Fate
) -> None:
    old = finished_run(data_dir)
    shutil.rmtree(old.directory / BLOBS)  # The simulated disk would miss this removal.
    all_files = files_of(old)
    before = {
        str(path): path.read_bytes() if path.is_file() else None for path in data_dir.rglob("*")
    }
    with logged(data_dir) as log:
        log.ack("begun", begin(data_dir, "new"))
        archive_old_runs(data_dir)

    disk = Disk(str(data_dir), before)
    survivor = data_dir.with_name("survivor")
    has_begun = False
    for number, step in enumerate(log.steps):
        disk.take(step)
        has_begun |= step.kind == "ack"
        laid_out(disk.cut(fate, random.Random(number)), log.base, survivor)
        old, *later = read_runs(survivor)
        assert later or not has_begun, step
        assert old.is_archived or files_of(old) >= all_files, step

        begin(survivor, "next")
        archive_old_runs(survivor)
        assert files_of(old) == ARCHIVED_FILES, step
        assert stored_metadata(old.directory) == METADATA, step
        shutil.rmtree(survivor)
