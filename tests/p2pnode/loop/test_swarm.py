"""`join` and `Swarm`: arguments, startup errors, resuming, and attaching to a daemon."""

from __future__ import annotations

import asyncio
import multiprocessing
import os
import sys
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import Future
from pathlib import Path
from typing import Any

import pytest
import torch
from safetensors.torch import load_file
from torch import nn
from torch.nn.functional import cross_entropy

import p2pnode
import p2pnode.node.requests
from p2pnode import Config
from p2pnode.config.invitation import Invitation, encode
from p2pnode.errors import ControlError, ErrorCode
from p2pnode.loop import node_process
from p2pnode.loop.swarm import Swarm
from p2pnode.monitoring.client import ask_async, fetch_status_async
from p2pnode.node.daemon import run_daemon
from p2pnode.protocols.wire.identity import peer_from_text
from p2pnode.training import blob_files
from p2pnode.training.attached import LOOP_SOCKET
from p2pnode.training.blob_files import write_blob
from tests.support.errors import raises
from tests.support.processes import SOMEBODY
from tests.support.waiting import COME_S

ROOT = Path(__file__).parents[3]
ALONE: dict[str, Any] = {"listen": ["/ip4/127.0.0.1/tcp/0"], "mdns": False, "upnp": False}
INPUTS = torch.randn(200, 4, generator=torch.Generator().manual_seed(0))
LABELS = INPUTS[:, :2].argmax(1)


def network(classes: int = 2) -> nn.Module:
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(4, 8), nn.ReLU(), nn.Linear(8, classes))


def trained(model: nn.Module, swarm: Swarm, steps: int) -> None:
    """Train with a typical loop."""
    optimizer = torch.optim.SGD(model.parameters(), 0.05)
    for _ in range(steps):
        loss = cross_entropy(model(INPUTS), LABELS)
        loss.backward()  # type: ignore[no-untyped-call]
        optimizer.step()
        optimizer.zero_grad()
        swarm.step(loss)


async def in_a_notebook(work: Callable[[], dict[str, Any]]) -> dict[str, Any]:
    """Run inside an event loop, as a notebook does."""
    return work()


@pytest.fixture(scope="module")
def after_one_run(
    tmp_path_factory: pytest.TempPathFactory,
) -> Iterator[tuple[Path, dict[str, torch.Tensor]]]:
    """The data directory of a loop that made 200 steps, and its model."""
    directory = tmp_path_factory.mktemp("loop") / "node"
    model = network()
    with p2pnode.join(model, "greenhouse", samples=200, data_dir=directory, config=ALONE) as swarm:
        assert swarm.invite().startswith("p2pnode1")
        trained(model, swarm, 200)
        status = asyncio.run(in_a_notebook(swarm.status))
        assert (status.swarm, status.samples, status.task) == (
            "greenhouse",
            200,
            "custom-loop",
        )
        began = time.process_time()
        for _ in range(10_000):
            swarm.step()
        assert time.process_time() - began < 1.0, "an idle step takes under 0.1 ms on a slow CPU"
        assert multiprocessing.get_context("fork").Process(target=int).start() is None, (
            "for example, a DataLoader worker"
        )
        assert swarm.status().swarm == "greenhouse", (
            "the node is the loop's, whatever a forked process does"
        )
    return directory, {name: value.clone() for name, value in model.state_dict().items()}


@pytest.mark.long
def test_resumes_from_the_data_directory(
    after_one_run: tuple[Path, dict[str, torch.Tensor]],
) -> None:
    directory, before = after_one_run
    model = network()
    with p2pnode.join(model, data_dir=directory, config=ALONE) as swarm:
        assert swarm.steps == 10_200
        assert swarm.status().swarm == "greenhouse"
        assert all(torch.equal(value, before[name]) for name, value in model.state_dict().items())


@pytest.mark.long
def test_rejects_a_data_directory_with_another_model(
    after_one_run: tuple[Path, dict[str, torch.Tensor]],
) -> None:
    with raises(ErrorCode.CHECKPOINT_MISMATCH):
        p2pnode.join(network(3), data_dir=after_one_run[0], config=ALONE)


@pytest.mark.realtime
@pytest.mark.parametrize(
    ("stderr", "message", "code"),
    [
        ("p2pnode: in use\n2026-12-21 INFO from the other node\n", "in use", "node-start-failed"),
        ("p2pnode: no key [x] [unknown-name]\n", "no key [x]", "unknown-name"),
        ("", "the node exited without an error message", "node-start-failed"),
    ],
)
def test_reports_the_error_of_a_node_that_cannot_start(
    stderr: str, message: str, code: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The log may also hold another node's lines, and the errors of earlier runs."""
    directory = tmp_path / "node"
    directory.mkdir(mode=0o700)
    (directory / node_process.LOG_FILE).write_text("p2pnode: what was wrong yesterday\n")
    monkeypatch.setattr(
        node_process,
        "_command",
        lambda *_: [sys.executable, "-c", f"import sys; sys.stderr.write({stderr!r})"],
    )
    node = node_process.NodeProcess(directory, "greenhouse", None, {})
    with node.socket, raises(ErrorCode(code)) as caught:
        node.wait_until_ready(Future(), "greenhouse", poll=lambda: None)
    assert str(caught.value) == message


@pytest.mark.realtime
def test_starts_a_node_without_standard_streams(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The socket to the node must not get descriptor 0, 1 or 2: in the node, that is a pipe."""
    answer = "import socket, sys; socket.socket(fileno=int(sys.argv[1])).send(b'here'); print('{}')"
    monkeypatch.setattr(
        node_process, "_command", lambda _, fd, *rest: [sys.executable, "-c", answer, str(fd)]
    )
    stdin = os.dup(0)
    os.close(0)
    try:
        node = node_process.NodeProcess(tmp_path / "node", "greenhouse", None, {})
    finally:
        os.dup2(stdin, 0)
        os.close(stdin)
    with node.socket:
        node.wait_until_ready(Future(), "greenhouse", poll=lambda: None)
        assert node.socket.recv(4) == b"here"
    node.stop()


@pytest.mark.parametrize(
    ("args", "kwargs", "subject"),
    [
        (["greenhouse"], {}, "model"),
        ([nn.Linear(1, 1), torch.optim.SGD], {}, "swarm"),
        ([nn.Linear(1, 1)], {"samples": "ten"}, "samples"),
        ([nn.Linear(1, 1)], {"config": "node.toml"}, "config"),
        ([nn.Linear(1, 1)], {"invitation": Path("mail.txt")}, "invitation"),
        ([nn.Linear(1, 1)], {"evaluate": 0.25}, "evaluate"),
    ],
)
def test_join_rejects_arguments_of_the_wrong_type(
    args: list[Any], kwargs: dict[str, Any], subject: str
) -> None:
    with raises(ErrorCode.INVALID_VALUE, subject):
        p2pnode.join(*args, **kwargs)


def test_rejects_an_invitation_whose_swarm_name_is_a_path() -> None:
    """The inviter chooses the swarm's name, which also names the default data directory."""
    invitation = encode(
        Invitation(
            "/tmp/elsewhere",
            b"swarm-id",
            peer_from_text(SOMEBODY),
            (),
            2**31,
            b"sixteen is a key",
            b"sixteen secrets!",
            20,
            bytes(64),
        )
    )
    with raises(ErrorCode.INVALID_VALUE, "swarm"):
        p2pnode.join(
            network(),
            invitation=f"Hi, here it is: “{invitation[:70]}\n{invitation[70:]}”",
            config=ALONE,
        )


async def until_alone(directory: Path) -> None:
    """Wait until the daemon has noticed that its loop has left."""
    while (  # noqa: ASYNC110
        "no training loop is connected"
        not in ((await fetch_status_async(directory)).trainer.failure or "")
    ):
        await asyncio.sleep(0.02)


@pytest.mark.realtime
async def test_daemon_serves_one_loop_after_another(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """With `p2pnode run --task custom-loop`, the node keeps running when a loop leaves.

    The next loop resumes from where the previous one stopped.
    """
    config = Config(task="custom-loop", data_dir=tmp_path, swarm="greenhouse", **ALONE)
    model = network()
    started = asyncio.Event()
    monkeypatch.setattr(
        blob_files,
        "write_blob",
        lambda directory, pieces: (time.sleep(0.2), write_blob(directory, pieces))[1],
    )
    monkeypatch.setattr(p2pnode.node.requests, "START_S_MAX", 0.1)
    others = {*threading.enumerate()}
    daemon = asyncio.create_task(run_daemon(config, lambda node: started.set()))
    async with asyncio.timeout(COME_S):
        while not (tmp_path / LOOP_SOCKET).exists():  # noqa: ASYNC110 - it says nothing before a loop has come
            await asyncio.sleep(0.02)
        with pytest.raises(ControlError, match="no training loop is connected"):
            await ask_async(tmp_path, {"do": "invite"})
        first = await asyncio.to_thread(p2pnode.join, model, data_dir=tmp_path)
        await started.wait()
        with raises(ErrorCode.NODE_IN_USE):
            await asyncio.to_thread(
                Swarm,
                network(),
                "default",
                samples=1,
                invitation=None,
                directory=tmp_path,
                config={},
            )
        await asyncio.to_thread(trained, model, first, 100)
        await asyncio.to_thread(first.close)
        await until_alone(tmp_path)
        await ask_async(tmp_path, {"do": "export", "path": str(tmp_path / "out.safetensors")})
        exported = load_file(tmp_path / "out.safetensors")
        assert all(torch.equal(value, exported[name]) for name, value in model.state_dict().items())

        again = network()
        with raises(ErrorCode.CHECKPOINT_MISMATCH):
            await asyncio.to_thread(p2pnode.join, network(3), data_dir=tmp_path)
        with raises(ErrorCode.UNUSED_SETTING, "cycle_s"):
            await asyncio.to_thread(p2pnode.join, again, data_dir=tmp_path, config={"cycle_s": 9})
        await until_alone(tmp_path)
        with raises(ErrorCode.WRONG_SWARM, "swarm"):
            await asyncio.to_thread(p2pnode.join, again, "field", data_dir=tmp_path)
        left = {*threading.enumerate()} - others
        assert not [thread for thread in left if thread.name == "p2pnode-merges"], (
            "no other thread writes to that directory"
        )
        second = await asyncio.to_thread(p2pnode.join, again, "greenhouse", data_dir=tmp_path)
        assert second.steps == 100
        assert all(
            torch.equal(value, model.state_dict()[name])
            for name, value in again.state_dict().items()
        )
        await asyncio.to_thread(second.close)
        await until_alone(tmp_path)
        assert not (await ask_async(tmp_path, {"do": "stop"}))["saves"], (
            "the loop's last model is already saved"
        )
        await daemon
