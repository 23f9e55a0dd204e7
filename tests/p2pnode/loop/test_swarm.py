"""`join` and `Swarm`: arguments, startup errors, and resuming."""

import asyncio
import cProfile
import math
import multiprocessing
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import nn

import p2pnode
from p2pnode import Config
from p2pnode.config.invitation import Invitation, encode
from p2pnode.errors import ErrorCode, NotRunning
from p2pnode.node.daemon import run_daemon
from p2pnode.protocols.wire.identity import peer_from_text
from p2pnode.status.node import NodeState
from p2pnode.storage.lock import Lock, lock_holder
from tests.support.errors import raises
from tests.support.processes import SOMEBODY
from tests.support.sites import ALONE, Captured, Site, network, real_nodes, weights_of
from tests.support.waiting import COME_S


async def in_a_notebook(work: Callable[[], dict[str, Any]]) -> dict[str, Any]:
    """Run inside an event loop, as a notebook does."""
    return work()


@real_nodes
@pytest.mark.long
def test_continues_from_the_data_directory(ann: Site) -> None:
    with ann.join(math.inf, swarm="greenhouse", samples=200) as swarm:
        assert swarm.invite().startswith("p2pnode1")
        ann.train(200, step_s=0)
        status = asyncio.run(in_a_notebook(swarm.status))
        assert (status.swarm, status.samples, status.task) == ("greenhouse", 200, "custom-loop")
        with cProfile.Profile() as profile:
            for _ in range(10_000):
                swarm.step()
        calls = sum(function.callcount for function in profile.getstats())
        assert calls / 10_000 < 200, "an idle step makes about 150 calls"
    before = ann.weights
    with ann.join(math.inf, continue_finished=True) as swarm:
        assert swarm.steps == 10_200
        assert swarm.status().swarm == "greenhouse"
        assert torch.equal(ann.weights, before)


@pytest.mark.long
def test_another_model_starts_a_new_run_and_keeps_the_interrupted_run(ann: Site) -> None:
    first = ann.join(math.inf)
    ann.train(20)
    first.suspend()
    with ann.join(math.inf, network(3)) as second:
        assert second.steps == 0
    assert p2pnode.list_runs(data_dir=ann.directory) == [first.run, second.run]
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
def test_join_refuses_a_directory_in_use(ann: Site) -> None:
    ann.directory.mkdir()
    with Lock(ann.directory), raises(ErrorCode.DATA_DIR_IN_USE):
        ann.join(math.inf)


@real_nodes
@pytest.mark.long
def test_a_forked_child_cannot_use_or_close_the_node(ann: Site) -> None:
    def use_in_child() -> None:
        for method in (swarm.step, swarm.status, swarm.invite):
            with raises(ErrorCode.MISPLACED_CALL, method.__name__):
                method()
        with raises(ErrorCode.MISPLACED_CALL, "shared"), swarm.shared():
            pass
        swarm.suspend()
        swarm.close()

    with ann.join(math.inf) as swarm:
        child = multiprocessing.get_context("fork").Process(target=use_in_child, daemon=True)
        child.start()
        child.join(COME_S)
        assert child.exitcode == 0
        ann.train(10)
        assert swarm.status().state is NodeState.RUNNING


@pytest.mark.long
def test_close_keeps_a_model_that_was_trained_alone_and_ends_the_handle(
    ann: Site, capsys: Captured
) -> None:
    model = network()
    with ann.join(math.inf, model) as swarm:
        ann.train(50)
        local = weights_of(model)
        swarm.close()
        assert lock_holder(ann.directory) is None
        swarm.close()
    assert swarm.close().reason is p2pnode.OutcomeReason.ALONE
    assert capsys.readouterr().err.count(str(swarm.outcome)) == 1
    assert torch.equal(weights_of(model), local)
    for method in (swarm.status, swarm.invite, swarm.__enter__):
        with pytest.raises(NotRunning):
            method()
    with pytest.warns(UserWarning, match="close"):
        swarm.step()
    with ann.join(math.inf, model), pytest.raises(NotRunning):
        swarm.status()  # The closed handle must not reach the new node.
