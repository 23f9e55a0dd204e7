"""`join` and `Swarm`: arguments, startup errors, and resuming."""

from __future__ import annotations

import asyncio
import multiprocessing
import os
import sys
import time
from collections.abc import Callable, Iterator
from concurrent.futures import Future
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import nn
from torch.nn.functional import cross_entropy

import p2pnode
import p2pnode.node.requests
from p2pnode import Config
from p2pnode.config.invitation import Invitation, encode
from p2pnode.errors import ErrorCode
from p2pnode.loop import node_process
from p2pnode.loop.swarm import Swarm
from p2pnode.node.daemon import run_daemon
from p2pnode.protocols.wire.identity import peer_from_text
from p2pnode.storage.best_model import BEST_FILE
from p2pnode.storage.lock import Lock
from tests.support.commands import command
from tests.support.errors import printed_code, raises
from tests.support.processes import SOMEBODY
from tests.support.waiting import wait_for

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
        node.wait_until_ready(Future(), poll=lambda: None)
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
        node.wait_until_ready(Future(), poll=lambda: None)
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


@pytest.mark.asyncio
async def test_only_join_starts_the_node_of_a_loop(tmp_path: Path) -> None:
    with raises(ErrorCode.INVALID_VALUE, "task"):
        await run_daemon(Config(task="custom-loop", data_dir=tmp_path, **ALONE), lambda node: None)


@pytest.mark.long
def test_join_refuses_a_directory_in_use(tmp_path: Path) -> None:
    with Lock(tmp_path), raises(ErrorCode.DATA_DIR_IN_USE):
        p2pnode.join(network(), data_dir=tmp_path, config=ALONE)


@pytest.mark.long
def test_no_best_model_is_kept(tmp_path: Path) -> None:
    model = network()
    config = ALONE | {"evaluate_every_s": 0.1}
    with p2pnode.join(model, data_dir=tmp_path, config=config) as swarm:

        def is_scored() -> bool:
            trained(model, swarm, 10)
            with swarm.merged() as report:
                report["loss"] = 0.5
            return swarm.status().best_metric is not None

        wait_for(is_scored, "an evaluation")
    assert not (tmp_path / BEST_FILE).exists()
    refused = command("export", "--best", tmp_path / "out.safetensors", "--data-dir", tmp_path)
    assert printed_code(refused.stderr) is ErrorCode.CONFLICTING_SETTINGS
