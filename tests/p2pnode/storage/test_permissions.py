"""A node restores strict permissions on its files, and suggests only fixes that can work."""

import errno
import os
from collections.abc import Callable
from pathlib import Path

import pytest

from p2pnode.errors import ErrorCode
from p2pnode.storage.directory import KEY_FILE, prepare_directory
from p2pnode.storage.permissions import is_private
from p2pnode.storage.store import Store
from tests.support.errors import raises

Freeze = Callable[[Path, int], None]


@pytest.fixture
def directory(tmp_path: Path) -> Path:
    Store(tmp_path / "node").close()
    return tmp_path / "node"


@pytest.fixture(params=["ignored", "refused"])
def without_chmod(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> Freeze:
    """Return a function that sets a mode, which the file system then keeps."""

    def chmod(*args: object, **kwargs: object) -> None:
        if request.param == "refused":
            raise OSError(errno.EPERM, os.strerror(errno.EPERM))

    def freeze(path: Path, mode: int) -> None:
        path.chmod(mode)
        monkeypatch.setattr(Path, "chmod", chmod)

    return freeze


@pytest.mark.parametrize("added", [0o060, 0o044, 0o077])
def test_restricts_permissions_that_a_mount_has_loosened(directory: Path, added: int) -> None:
    for path in (directory, *directory.iterdir()):
        path.chmod(path.stat().st_mode | added)
    warnings: list[str] = []
    prepare_directory(directory, warn=warnings.append)
    assert is_private(directory)
    assert is_private(directory / KEY_FILE)
    assert len(warnings) == 1


def test_leaves_a_directory_with_another_purpose_alone(tmp_path: Path) -> None:
    (tmp_path / "thesis.tex").touch()
    tmp_path.chmod(0o755)
    with raises(ErrorCode.INSECURE_PERMISSIONS, str(tmp_path)):
        Store(tmp_path)
    assert not is_private(tmp_path)


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can give a file away")
def test_rejects_a_file_that_another_user_has_planted(directory: Path) -> None:
    directory.chmod(0o777)
    (directory / "config.toml").touch()
    os.chown(directory / "config.toml", 4711, 4711)
    with raises(ErrorCode.INSECURE_PERMISSIONS, str(directory)):
        Store(directory)


def test_private_directory_suffices_if_files_keep_no_permissions(
    directory: Path, without_chmod: Freeze, caplog: pytest.LogCaptureFixture
) -> None:
    without_chmod(directory / KEY_FILE, 0o777)
    Store(directory).close()
    assert "file system" in caplog.text


def test_does_not_advise_chmod_where_it_has_no_effect(
    directory: Path, without_chmod: Freeze
) -> None:
    without_chmod(directory, 0o777)
    with raises(ErrorCode.INSECURE_PERMISSIONS, str(directory)) as caught:
        Store(directory)
    assert "`chmod" not in str(caught.value)


def test_leaves_an_empty_directory_like_tmp_alone(tmp_path: Path) -> None:
    tmp_path.chmod(0o1777)
    with raises(ErrorCode.INSECURE_PERMISSIONS, str(tmp_path)) as caught:
        prepare_directory(tmp_path)
    assert "subdirectory" in str(caught.value)
    assert not is_private(tmp_path)


def test_leaves_the_target_of_a_link_alone(directory: Path, tmp_path: Path) -> None:
    target = tmp_path / "passwd"
    target.touch()
    target.chmod(0o644)
    (directory / KEY_FILE).unlink()
    (directory / KEY_FILE).symlink_to(target)
    with raises(ErrorCode.INSECURE_PERMISSIONS, str(directory / KEY_FILE)):
        prepare_directory(directory)
    assert not is_private(target)
