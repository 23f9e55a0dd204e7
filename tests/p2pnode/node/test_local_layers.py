"""A task's local layers in sparse mode are trained, kept over a restart, and exported."""

from collections.abc import Callable
from dataclasses import replace
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file

from p2pnode import Node, Shard, Task
from p2pnode.protocols.encoding.tensors import State
from p2pnode.storage.runs import read_run
from tests.support.nodes import short_grace as short_grace
from tests.support.nodes_with_ledger import DIGESTS, same, together
from tests.support.nodes_with_ledger import make as make
from tests.support.runs import run_directory
from tests.support.tasks import make_task
from tests.support.waiting import until

pytestmark = [pytest.mark.realtime, pytest.mark.usefixtures("short_grace")]

SHARED = ("0.weight", "0.bias")
LOCAL = ("2.weight", "2.bias")


def local_head(shard: Shard) -> Task:
    return replace(make_task(Shard()), share=SHARED)


def resting_head(shard: Shard) -> Task:
    """Steps change nothing, so an export shows what was restored."""
    return replace(local_head(shard), schedule=lambda age: 0.0)


async def exported(node: Node, path: Path) -> State:
    await node.export(path)
    return load_file(path)


def equal_names(first: State, second: State) -> set[str]:
    assert first.keys() == second.keys() == {*SHARED, *LOCAL}
    return {name for name in first if torch.equal(first[name], second[name])}


@pytest.mark.long
async def test_local_layers_are_exported_and_resumed(
    make: Callable[..., Node], tmp_path: Path
) -> None:
    a = make("a", local_head, mode="sparse")
    b = make("b", local_head, mode="sparse", shard_index=1)
    async with together(a, b):
        await until(lambda: all(node.status().merges > 10 for node in (a, b)))
        for node in (a, b):
            node.pause(True)
        await until(lambda: same((a, b), DIGESTS))
        status = a.status()
        assert status.test_loss < 0.5 * status.start_loss
        running = await exported(a, tmp_path / "running")
        assert equal_names(running, await exported(b, tmp_path / "peer")) == set(SHARED)

    read_run(run_directory(tmp_path / "a")).export(tmp_path / "stopped")
    stopped = load_file(tmp_path / "stopped")
    assert equal_names(running, stopped) >= set(LOCAL)
    task = local_head(Shard())
    task.model.load_state_dict(stopped)  # Its shared layers include unpublished progress.
    inputs, labels = task.test_data
    assert task.loss(task.model(inputs), labels) < 0.5 * status.start_loss

    async with make("a", resting_head, mode="sparse") as a:
        a.pause(False)
        await until(lambda: a.status().ledger.own_steps > status.ledger.own_steps)
        assert equal_names(running, await exported(a, tmp_path / "resumed")) >= set(LOCAL)
        assert a.status().errors == 0
