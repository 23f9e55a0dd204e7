"""Real daemons run examples/reviews.py over loopback, with default settings except in "thrifty".

Each is paused once it has taken its steps. A seed fixes the shards and the initial adapter, but not
the directions, which depend on the nodes' keys.
"""

from __future__ import annotations

import asyncio
import tempfile
from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path
from statistics import fmean
from typing import Any

from benchmarks import ROOT, store
from p2pnode import Config, Shard
from p2pnode.cli.demo.command import start
from p2pnode.cli.demo.nodes import DemoNode, refresh, stop
from p2pnode.monitoring.client import ask_async

EXAMPLE = ROOT / "examples" / "reviews.py"
SEEDS = (1, 2, 3)
EVALUATION_STEPS = 25
POLL_S = 0.5
RUN_S_MAX = 3600.0


@dataclass(frozen=True, slots=True, kw_only=True)
class Arm:
    """Without nodes, a plain loop backpropagates, and its best test loss counts."""

    nodes: int
    steps: int = 1500
    shards: int = 4
    mode: str = "scalars"
    function: str = "make_task"
    settings: dict[str, Any] = field(default_factory=dict)


ARMS = {
    "swarm": Arm(nodes=4),
    "alone": Arm(nodes=1),
    "thrifty": Arm(nodes=4, steps=3000, settings={"batch_wait_s": 60.0, "share_status": False}),
    "reward-swarm": Arm(nodes=4, function="make_reward_task"),
    "reward-alone": Arm(nodes=1, function="make_reward_task"),
    "sparse-swarm": Arm(nodes=4, mode="sparse", steps=100),
    "adamw-alone": Arm(nodes=0, steps=500),
    "adamw-pooled": Arm(nodes=0, steps=500, shards=1),
}


def measure(arm: str, seed: int) -> store.Record:
    if not ARMS[arm].nodes:
        return _backpropagate(ARMS[arm], seed)
    with tempfile.TemporaryDirectory() as directory:
        return asyncio.run(_run(ARMS[arm], seed, Path(directory)))


def _backpropagate(arm: Arm, seed: int) -> store.Record:
    import torch

    from p2pnode.tasks.evaluation import evaluate_module
    from p2pnode.tasks.loading import make
    from p2pnode.tasks.samples import Samples

    task = make(f"{EXAMPLE}:{arm.function}", Shard(0, arm.shards, seed), seed)
    training, test = (
        Samples(data, torch.device("cpu")) for data in (task.train_data, task.test_data)
    )
    optimizer = task.optimizer(task.model.parameters())
    scores = []
    torch.manual_seed(seed)
    for step, batch in enumerate(torch.randint(len(training), (arm.steps, task.batch_size))):
        if step % EVALUATION_STEPS == 0:
            scores.append((*evaluate_module(task, task.model, test), step))
        inputs, targets, _ = training.take(batch.tolist())
        optimizer.zero_grad()
        torch.autograd.backward(task.loss(task.model(inputs), targets))
        optimizer.step()
    return dict(zip(("test_loss", "test_metric", "steps"), min(scores), strict=True))


def make_daemon(directory: Path, **settings: Any) -> DemoNode:
    loopback = ("/ip4/127.0.0.1/tcp/0",)
    return DemoNode(
        Config(data_dir=directory, listen=loopback, mdns=False, upnp=False, threads=1, **settings)
    )


async def until(team: list[DemoNode], condition: Callable[[], object]) -> None:
    async with asyncio.timeout(RUN_S_MAX):
        while not condition():
            await asyncio.sleep(POLL_S)
            await refresh(team)
            for node in team:
                node.check()


async def _pause_after(node: DemoNode, steps: int) -> None:
    await until([node], lambda: (node.figure("steps") or 0) >= steps)
    await ask_async(node.config.data_dir, {"do": "pause"}, RUN_S_MAX)


def _has_settled(team: list[DemoNode]) -> bool:
    digests = {node.figure("state_digest") for node in team}
    return len(digests) == 1 and all(
        node.figure("paused") and node.figure("evaluated") and node.figure("ledger").settled
        for node in team
    )


async def _run(arm: Arm, seed: int, directory: Path) -> store.Record:
    team = [
        make_daemon(
            directory / str(index),
            swarm=f"reviews-{seed}",
            task=f"{EXAMPLE}:{arm.function}",
            mode=arm.mode,
            shard_index=index,
            shard_count=arm.shards,
            shard_seed=seed,
            **arm.settings,
        )
        for index in range(arm.nodes)
    ]
    try:
        await asyncio.gather(start(team), *(_pause_after(node, arm.steps) for node in team))
        await until(team, lambda: _has_settled(team))
    finally:
        await stop(team)
    names = ("steps", "test_loss", "test_metric", "bytes_sent", "bytes_per_gradient", "uptime_s")
    means = {name: fmean(node.figure(name) or 0 for node in team) for name in names}
    return means | {"start_loss": team[0].figure("start_loss")}
