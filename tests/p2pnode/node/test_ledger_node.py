"""Nodes that exchange gradients over the in-memory transport, with real models and disks."""

import shutil
import sqlite3
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import nn

from p2pnode import Node
from p2pnode.config.invitation import decode
from p2pnode.ipc.messages import EvaluateModel
from p2pnode.protocols.wire.identity import peer_from_text
from p2pnode.status.node import StoragePart
from p2pnode.storage.database import LEDGER_FILE
from p2pnode.tasks.task import Shard, Task
from tests.support.nodes import short_grace as short_grace
from tests.support.nodes_with_ledger import make as make
from tests.support.nodes_with_ledger import settle, together
from tests.support.runs import run_directory
from tests.support.tasks import make_task, make_wide_task
from tests.support.threaded_trainer import ThreadedTrainer
from tests.support.waiting import until

pytestmark = [pytest.mark.realtime, pytest.mark.usefixtures("short_grace")]


@pytest.mark.long
async def test_nodes_learn_by_sparse_updates_and_end_with_the_same_bits(
    make: Callable[..., Node], tmp_path: Path
) -> None:
    sparse = {"mode": "sparse", "cycle_s": 0.0}
    a = make("a", **sparse)
    b = make("b", shard_index=1, **sparse)
    async with together(a, b):
        await until(lambda: a.status().ledger.own_steps > 10 and b.status().ledger.authors == 2)
        await settle((a, b))
        first = a.status()
        assert first.test_loss < 0.8 * first.start_loss
        assert first.steps >= 10 * 5, "some local steps for each entry"
        assert first.age > first.steps, "the other's steps are in the model too"
        assert first.merges > 0, "the peer's updates were applied"
    async with make("a", **sparse) as a:
        assert a.status().steps >= first.steps, "known before the next round ends"
        await until(lambda: a.status().ledger.own_steps > first.ledger.own_steps)
        assert a.status().errors == 0


@pytest.mark.long
async def test_download_limit_makes_the_updates_of_both_nodes_rarer(
    make: Callable[..., Node],
) -> None:
    sparse = {"mode": "sparse", "cycle_s": 0.0, "task": wide_task}
    a = make("a", **sparse)
    b = make("b", shard_index=1, max_download="10 kB", **sparse)
    async with together(a, b):
        update_s = 0.5  # 5 kB at the limit.
        await until(lambda: min(node.status().ledger.interval_s for node in (a, b)) > 2 * update_s)
        assert (a.status().faults, b.status().faults) == ({}, {})


def wide_task(shard: Shard) -> Task:
    """50,000 parameters, most of them idle. An update takes 5 kB."""
    task = make_task(shard)
    task.model.register_parameter("idle", nn.Parameter(torch.zeros(50_000)))
    return task


def adapter_task(shard: Shard) -> Task:
    """A frozen body under 33,538 trained parameters: three slices of dense entries."""
    body = nn.Sequential(nn.Linear(2, 256), nn.ReLU(), nn.Linear(256, 128)).requires_grad_(False)
    body.append(nn.Linear(128, 128).requires_grad_(False))
    return replace(
        make_task(shard),
        model=nn.Sequential(body, nn.Linear(128, 256), nn.ReLU(), nn.Linear(256, 2)),
    )


@pytest.mark.quality
async def test_nodes_learn_an_adapter_by_dense_entries_and_end_with_the_same_bits(
    make: Callable[..., Node],
) -> None:
    a, b = (
        make(name, adapter_task, mode="sparse", shard_index=index)
        for index, name in enumerate("ab")
    )
    async with together(a, b):
        await until(lambda: all(node.status().ledger.own_steps > 60 for node in (a, b)))
        await settle((a, b))
        assert a.status().test_loss < 0.8 * a.status().start_loss


async def test_unpublished_progress_survives_clean_stop(make: Callable[..., Node]) -> None:
    """No peer holds a copy of a lone node's entries."""
    async with make("a") as a:
        await until(lambda: a.status().ledger.unpublished > 20)
        made = a.status().ledger.own_steps
    async with make("a") as a:
        assert a.status().ledger_entries >= made


async def test_idle_node_evaluates_promptly(
    make: Callable[..., Node], monkeypatch: pytest.MonkeyPatch
) -> None:
    """During training, evaluation may take at most a tenth of a node's time."""
    ask = ThreadedTrainer.ask

    async def slow(self: ThreadedTrainer, request: Any) -> Any:
        answer = await ask(self, request)
        return replace(answer, seconds=1000.0) if isinstance(request, EvaluateModel) else answer

    monkeypatch.setattr(ThreadedTrainer, "ask", slow)
    async with make("a") as a:
        await until(lambda: a.status().ledger.own_steps > 20)
        assert not a.status().evaluated
        a.pause(True)
        await until(lambda: a.status().evaluated)


@pytest.mark.long
async def test_resumes_after_losing_or_restoring_database(
    make: Callable[..., Node], tmp_path: Path
) -> None:
    """Each start writes to a new log, so the node needs no state from earlier starts."""
    directory = tmp_path / "a"
    old = tmp_path / "backup"
    async with make("b", shard_index=1) as b:
        for copy in (None, "lost", "old"):
            before = b.status().ledger_entries
            async with make("a") as a:
                await a.join(b.addresses[0])
                await until(lambda: b.status().ledger_entries > before + 200)  # noqa: B023
                await settle((a, b))
                b.pause(False)
            if copy is None:
                shutil.copytree(directory, old)
                for path in list(directory.rglob("*.db*")):
                    path.unlink()
            elif copy == "lost":
                shutil.rmtree(directory)
                shutil.copytree(old, directory)
        assert b.status().ledger.authors == 2


@pytest.mark.long
async def test_reports_disk_failure_and_skips_corrupted_entries(
    make: Callable[..., Node], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("p2pnode.node.persistence.ledger_writer.WAIT_S", 0.1)
    a = make("a")
    b = make("b", shard_index=1)
    async with together(b, a):
        await until(lambda: a.status().ledger.own_steps > 50 and b.status().ledger.authors == 2)
        assert a._parts is not None
        db = a._parts.disk.store.ledger._db
        db.execute("PRAGMA query_only = ON")
        await until(
            lambda: "readonly database" in a.status().storage_failures.get(StoragePart.STATE, "")
        )
        b.pause(True)
        held = b.status().ledger_entries
        await until(lambda: b.status().ledger_entries > held + 50)  # nothing waits for the disk
        db.execute("PRAGMA query_only = OFF")
        await until(lambda: StoragePart.STATE not in a.status().storage_failures)
        await settle((a, b))
    with sqlite3.connect(run_directory(a.config.data_dir) / LEDGER_FILE) as db:
        db.execute(
            "UPDATE batches SET signature = zeroblob(64) WHERE substr(log, 1, 32) != ?",
            (peer_from_text(a.status().peer_id),),
        )
    db.close()
    async with make("a") as again:  # The ledger checkpoint contains the corrupted entries.
        assert again.status().ledger_digest == a.status().ledger_digest


async def test_nodes_with_different_config_or_mode_refuse_each_other(
    make: Callable[..., Node],
) -> None:
    a = make("a")
    b = make("b", make_wide_task)
    c = make("c", mode="models")
    async with together(a, b, c):
        await until(lambda: b.status().ledger.own_steps > 20 and c.status().steps > 0)
        assert [node.status().peers for node in (a, b, c)] == [0, 0, 0]
        assert c.status().ledger is None


def task_with_a_local_layer(shard: Shard) -> Task:
    """Return a task with a layer that is not shared."""
    task = make_task(shard)
    task.share = ("0.weight", "0.bias")
    return task


def task_with_batch_norm(shard: Shard) -> Task:
    """Return a task with batch normalization."""
    task = make_task(shard)
    task.model = nn.Sequential(nn.BatchNorm1d(2), task.model)
    return task


def task_with_float64(shard: Shard) -> Task:
    """Return a task with a parameter that a sum of sparse updates would round."""
    task = make_task(shard)
    task.model.register_parameter("wide", nn.Parameter(torch.zeros(1, dtype=torch.float64)))
    return task


TASKS = [
    (make_task, "sparse"),
    (task_with_a_local_layer, "sparse"),
    (task_with_float64, "models"),
    (task_with_batch_norm, "sparse"),
]


@pytest.mark.parametrize(("task", "mode"), TASKS)
async def test_creator_chooses_mode_that_suits_its_task(
    make: Callable[..., Node], tmp_path: Path, task: Callable[[Shard], Task], mode: str
) -> None:
    for times in (1, 2):
        async with make("a", task, mode="auto", open=False) as a:
            assert a.status().mode == mode, f"start {times}"
            invitation = a.admission.invitation
            assert invitation is not None
            assert decode(invitation).swarm_mode == mode, "invited members use the same mode"
