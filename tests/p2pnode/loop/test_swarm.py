"""`join` and `Swarm`: arguments, startup errors, and resuming."""

from __future__ import annotations

import asyncio
import math
import multiprocessing
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import nn
from torch.nn.functional import cross_entropy

import p2pnode
from p2pnode import Config
from p2pnode.config.invitation import Invitation, encode
from p2pnode.errors import ErrorCode, NotRunning
from p2pnode.loop.swarm import Swarm
from p2pnode.node.daemon import run_daemon
from p2pnode.protocols.wire.identity import peer_from_text
from p2pnode.status.node import NodeState
from p2pnode.storage.lock import Lock, lock_holder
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
    with p2pnode.join(
        model, "greenhouse", steps=math.inf, samples=200, data_dir=directory, config=ALONE
    ) as swarm:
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
def test_continues_from_the_data_directory(
    after_one_run: tuple[Path, dict[str, torch.Tensor]],
) -> None:
    directory, before = after_one_run
    model = network()
    with p2pnode.join(
        model, steps=math.inf, data_dir=directory, config=ALONE, continue_finished=True
    ) as swarm:
        assert swarm.steps == 10_200
        assert swarm.status().swarm == "greenhouse"
        assert all(torch.equal(value, before[name]) for name, value in model.state_dict().items())


@pytest.mark.long
def test_another_model_starts_a_new_run_and_keeps_the_interrupted_run(tmp_path: Path) -> None:
    first = p2pnode.join(network(), steps=math.inf, data_dir=tmp_path, config=ALONE)
    trained(first.model, first, 20)
    first.suspend()
    with p2pnode.join(network(3), steps=math.inf, data_dir=tmp_path, config=ALONE) as second:
        assert second.steps == 0
    assert p2pnode.list_runs(data_dir=tmp_path) == [first.run, second.run]
    assert not first.run.is_archived


@pytest.mark.parametrize(
    ("args", "kwargs", "subject"),
    [
        (["greenhouse"], {}, "model"),
        ([nn.Linear(1, 1), torch.optim.SGD], {}, "swarm"),
        ([nn.Linear(1, 1)], {"samples": "ten"}, "samples"),
        ([nn.Linear(1, 1)], {"config": "node.toml"}, "config"),
        ([nn.Linear(1, 1)], {"invitation": Path("mail.txt")}, "invitation"),
        ([nn.Linear(1, 1)], {"evaluate": 0.25}, "evaluate"),
        ([nn.Linear(1, 1)], {"run": 3}, "run"),
        ([nn.Linear(1, 1)], {"min_members": "two"}, "min_members"),
        ([nn.Linear(1, 1)], {"steps": 2.5}, "steps"),
        ([nn.Linear(1, 1)], {"steps": -1}, "steps"),
        ([nn.Linear(1, 1)], {"steps": "many"}, "steps"),
        ([nn.Linear(1, 1)], {"resume_step": -1}, "resume_step"),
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
            steps=math.inf,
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
        p2pnode.join(network(), steps=math.inf, data_dir=tmp_path, config=ALONE)


@pytest.mark.long
def test_a_forked_child_cannot_use_or_close_the_node(tmp_path: Path) -> None:
    def use_in_child() -> None:
        for method in (swarm.step, swarm.status, swarm.invite):
            with raises(ErrorCode.MISPLACED_CALL):
                method()
        swarm.suspend()
        swarm.close()

    with p2pnode.join(network(), steps=math.inf, data_dir=tmp_path, config=ALONE) as swarm:
        child = multiprocessing.get_context("fork").Process(target=use_in_child, daemon=True)
        child.start()
        child.join(COME_S)
        assert child.exitcode == 0
        assert swarm.status().state is NodeState.RUNNING


@pytest.mark.long
def test_close_keeps_a_model_that_was_trained_alone_and_ends_the_handle(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    model = network()
    with p2pnode.join(model, steps=math.inf, data_dir=tmp_path, config=ALONE) as swarm:
        trained(model, swarm, 50)
        local = nn.utils.parameters_to_vector(model.parameters())
        swarm.close()
        assert lock_holder(tmp_path) is None
        swarm.close()
    assert swarm.close().reason is p2pnode.OutcomeReason.ALONE
    assert capsys.readouterr().err.count(str(swarm.outcome)) == 1
    assert torch.equal(nn.utils.parameters_to_vector(model.parameters()), local)
    for method in (swarm.status, swarm.invite, swarm.__enter__):
        with pytest.raises(NotRunning):
            method()
    with pytest.warns(UserWarning, match="close"):
        swarm.step()
    with (
        p2pnode.join(model, steps=math.inf, data_dir=tmp_path, config=ALONE),
        pytest.raises(NotRunning),
    ):
        swarm.status()  # The closed handle must not reach the new node.
