"""A file that can't be examined is never taken for a missing file."""

import errno
import os
from pathlib import Path
from typing import Any

import pytest

from p2pnode.errors import ConfigError, ErrorCode
from p2pnode.paths import exists, is_file, list_directory
from p2pnode.storage.directory import KEY_FILE, load_seed
from p2pnode.storage.runs import create_run, read_runs


def test_tells_files_from_directories_and_missing_paths(tmp_path: Path) -> None:
    file = tmp_path / "file"
    file.touch()
    loop = tmp_path / "loop"
    loop.symlink_to(loop)
    assert (exists(file), is_file(file)) == (True, True)
    assert (exists(tmp_path), is_file(tmp_path)) == (True, False)
    for missing in (tmp_path / "other", file / "below", loop, tmp_path / "a\0b"):
        assert (exists(missing), is_file(missing)) == (False, False)
        assert list_directory(missing) == []
    assert list_directory(tmp_path, "f*") == [file]


def test_stale_file_handle_does_not_replace_the_key(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    seed = load_seed(tmp_path)
    real_stat = os.stat
    faults = [OSError(errno.ESTALE, os.strerror(errno.ESTALE))]

    def stat(path: Any, **options: Any) -> os.stat_result:
        if faults and str(path).endswith(KEY_FILE):
            raise faults.pop()
        return real_stat(path, **options)

    monkeypatch.setattr(os, "stat", stat)
    with pytest.raises(ConfigError) as caught:
        load_seed(tmp_path)
    assert caught.value.code is ErrorCode.UNUSABLE_DATA_DIR
    assert load_seed(tmp_path) == seed


def test_failing_disk_does_not_hide_the_stored_runs(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    create_run(tmp_path, name="study", run_id=b"run", swarm_id=b"swarm")

    def scandir(path: Any) -> None:
        raise OSError(errno.EIO, os.strerror(errno.EIO))

    with monkeypatch.context() as patch:
        patch.setattr(os, "scandir", scandir)
        with pytest.raises(OSError, match=os.strerror(errno.EIO)):
            read_runs(tmp_path)
