"""Messages about a directory's holder are true on every machine that sees the directory."""

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from p2pnode.cli.node.control import request
from p2pnode.errors import ErrorCode
from p2pnode.monitoring.client import ask, ask_async
from p2pnode.node.control import control_server
from p2pnode.storage.directory import LOCK_FILE, SOCKET_FILE
from p2pnode.storage.lock import Holder, Lock
from tests.support.commands import command
from tests.support.errors import printed_code, raises
from tests.support.waiting import until

pytestmark = pytest.mark.realtime

ELSEWHERE = Holder("4711", "gpu17", "another kernel")


@pytest.fixture
def locked(tmp_path: Path) -> Iterator[Path]:
    with Lock(tmp_path):
        yield tmp_path


async def answer(request: dict[str, Any]) -> dict[str, Any]:
    return {}


def test_commands_name_the_machine_of_the_node(locked: Path) -> None:
    (locked / LOCK_FILE).write_bytes(ELSEWHERE.encode())
    for verb in ("status", "invite"):
        with raises(ErrorCode.NOT_RUNNING) as caught:
            request({"do": verb}, locked)
        assert "gpu17" in str(caught.value)
        assert "kill" not in str(caught.value)


def test_names_the_machine_if_its_lock_is_not_visible(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    (tmp_path / LOCK_FILE).write_bytes(ELSEWHERE.encode())
    with raises(ErrorCode.NOT_RUNNING) as caught:
        ask(tmp_path, {"do": "status"})
    assert "gpu17" in str(caught.value)
    Lock(tmp_path).release()  # It may have been killed.
    assert "gpu17" in caplog.text
    assert not (tmp_path / LOCK_FILE).read_bytes(), "after a clean stop, nothing is suspected"


def test_second_task_of_an_array_is_told_to_use_its_own_directory(
    locked: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("SLURM_ARRAY_TASK_ID", "1")
    with raises(ErrorCode.DATA_DIR_IN_USE) as caught:
        Lock(locked)
    assert f"P2PNODE_DATA_DIR={locked}-$SLURM_ARRAY_TASK_ID" in str(caught.value)
    refused = command("run", "--data-dir", locked)
    assert printed_code(refused.stderr) is ErrorCode.DATA_DIR_IN_USE
    assert "stop" not in refused.stderr.replace(str(locked), "")


async def test_daemon_stays_reachable_and_exclusive_after_a_cleanup(locked: Path) -> None:
    async with control_server(locked, answer):
        for name in (SOCKET_FILE, LOCK_FILE):
            (locked / name).unlink()
        await until((locked / SOCKET_FILE).exists, "a new socket")
        assert await ask_async(locked, {"do": "status"}) == {}
        with raises(ErrorCode.DATA_DIR_IN_USE):
            Lock(locked)
    assert not (locked / SOCKET_FILE).exists()
