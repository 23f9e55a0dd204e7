"""Durable files are written atomically, with the syncs in the right order."""

import errno
import os
import stat
from collections.abc import Iterator
from pathlib import Path

import pytest

from p2pnode.storage import durable

STEPS = ("open_file", "put", "sync", "rename", "link", "unlink")


@pytest.fixture
def steps(monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """The steps that were performed, in order."""
    done: list[str] = []
    for name in STEPS:
        original = getattr(durable, name)

        def logged(*given: object, name: str = name, original: object = original) -> object:
            directory = name == "sync" and stat.S_ISDIR(os.fstat(given[0]).st_mode)  # type: ignore[arg-type]
            done.append("sync directory" if directory else name)
            return original(*given)  # type: ignore[operator]

        monkeypatch.setattr(durable, name, logged)
    return done


def test_syncs_file_before_rename_and_directory_after(tmp_path: Path, steps: list[str]) -> None:
    durable.write_atomically(
        tmp_path / "file",
        (make(b) for make, b in ((bytes, b"one"), (bytearray, b"two"), (memoryview, b"three"))),
    )
    assert (tmp_path / "file").read_bytes() == b"onetwothree"
    assert steps == ["unlink", "open_file", "put", "put", "put", "sync", "rename", "sync directory"]
    assert stat.S_IMODE((tmp_path / "file").stat().st_mode) == 0o600
    assert os.listdir(tmp_path) == ["file"]


def test_a_failed_write_leaves_the_old_file_and_nothing_else(tmp_path: Path) -> None:
    durable.write_atomically(tmp_path / "file", b"old")

    def pieces() -> Iterator[bytes]:
        yield b"new"
        raise OSError(errno.EIO, "no more")

    with pytest.raises(OSError, match="no more"):
        durable.write_atomically(tmp_path / "file", pieces())
    assert (tmp_path / "file").read_bytes() == b"old"
    assert os.listdir(tmp_path) == ["file"]


def test_overwrites_temporary_file_of_killed_writer(tmp_path: Path) -> None:
    durable.temporary_path(tmp_path / "file").write_bytes(b"much more than what is written now")
    durable.write_atomically(tmp_path / "file", b"new")
    assert (tmp_path / "file").read_bytes() == b"new"


def test_replacing_commits_file_written_by_caller(tmp_path: Path, steps: list[str]) -> None:
    with durable.replacing(tmp_path / "file") as temporary:
        temporary.write_bytes(b"by somebody else")
    assert (tmp_path / "file").read_bytes() == b"by somebody else"
    assert steps == ["sync", "rename", "sync directory"]
