"""Measures a node's memory and disk writes on a small board, by model size.

    python -m benchmarks boards --seconds 185

For each size, two real daemons learn over loopback in `sparse` mode with `limits = "edge"`, and the
first is measured for `--seconds`. Memory is the peak of the node and its training process, with
shared pages counted once (PSS). Writes are `bytes_written` from `status`. No checkpoint is made in
that window; a later one gives the checkpoint size. Together they give the bytes written per day.
"""

from __future__ import annotations

import argparse
import asyncio
import tempfile
from dataclasses import replace
from pathlib import Path
from typing import Any

import psutil

from p2pnode.cli.demo.command import Plan, start
from p2pnode.cli.demo.nodes import DemoNode, stop
from p2pnode.cli.demo.targets import SharedModelTarget
from p2pnode.monitoring.client import ask_async
from p2pnode.node.scheduling import CHECKPOINT_BYTES_PER_S, CHECKPOINT_S_MAX, CHECKPOINT_S_MIN

FILE = Path(__file__).resolve()
WIDTHS = {"small": 32, "medium": 500, "large": 1600}  # of the hidden layers
WARM_UP_S = 15.0
DAY_S = 86_400


def _task(shard: Any, width: int) -> Any:
    """Three linear layers on random points, trained by Adam, whose state is twice the model."""
    import torch
    from torch import nn

    from p2pnode import Task

    points = torch.randn(2000, 64, generator=torch.Generator().manual_seed(shard.index))
    data = (points, (points.sum(1) > 0).long())
    model = nn.Sequential(
        nn.Linear(64, width), nn.ReLU(), nn.Linear(width, width), nn.ReLU(), nn.Linear(width, 2)
    )
    return Task(
        model,
        data,
        data,
        nn.functional.cross_entropy,
        lambda p: torch.optim.Adam(p, 1e-3),
        batch_size=16,
    )


def small(shard: Any) -> Any:
    """Make a task with a 13 kB model."""
    return _task(shard, WIDTHS["small"])


def medium(shard: Any) -> Any:
    """Make a task with a 1.1 MB model."""
    return _task(shard, WIDTHS["medium"])


def large(shard: Any) -> Any:
    """Make a task with a 10.7 MB model."""
    return _task(shard, WIDTHS["large"])


def _processes(node: DemoNode) -> list[psutil.Process]:
    assert node.process is not None
    daemon = psutil.Process(node.process.pid)
    return [daemon, *daemon.children(recursive=True)]


def _memory(node: DemoNode) -> int:
    return sum(process.memory_full_info().pss for process in _processes(node))


async def measure(name: str, seconds: float, directory: Path) -> str:
    """Measure one model size, and return its table row."""
    plan = Plan(
        nodes=2,
        seconds=seconds,
        task=f"{FILE}:{name}",
        alpha=0.0,
        seed=0,
        mode="sparse",
        target=SharedModelTarget("digits", 1.0, "sparse"),
    )
    more: dict[str, Any] = {
        "mode": "sparse",
        "evaluate_alone": False,
        "limits": "edge",
        "threads": 1,
        "checkpoint_every_s": 3600.0,
    }
    team = [DemoNode(replace(plan.config(index, directory), **more)) for index in range(2)]
    try:
        await start(team)
        await asyncio.sleep(WARM_UP_S)
        await team[0].refresh()
        before = team[0].status
        most = 0
        for _ in range(round(seconds)):
            await asyncio.sleep(1)
            most = max(most, _memory(team[0]))
        await team[0].refresh()
        after = team[0].status
        await ask_async(team[0].config.data_dir, {"do": "checkpoint"}, WARM_UP_S)
        await team[0].refresh()
        parameters = team[0].status.parameters
        size = team[0].status.checkpoint.bytes
    finally:
        await stop(team)
    written = after.bytes_written - before.bytes_written
    # As with these limits.
    every_s = min(CHECKPOINT_S_MAX, max(CHECKPOINT_S_MIN, 2 * size / CHECKPOINT_BYTES_PER_S))
    day = (written / seconds + size / every_s) * DAY_S
    updates = after.ledger_entries - before.ledger_entries
    figures = f"{4 * parameters / 1e6:.2f} | {most / 1e6:.0f} | {size / 1e6:.2f} | {day / 1e9:.1f}"
    return f"| {figures} | <!-- {updates} updates, {written / 1e6:.1f} MB -->"


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--seconds", type=float, default=185)
    parser.add_argument("--sizes", nargs="+", choices=tuple(WIDTHS), default=list(WIDTHS))
    given = parser.parse_args()
    print("| model, MB | memory, MB | a checkpoint, MB | GB a day |\n|---|---|---|---|")
    for name in given.sizes:
        with tempfile.TemporaryDirectory(prefix="p2pnode-measure-") as place:
            print(asyncio.run(measure(name, given.seconds, Path(place))), flush=True)


if __name__ == "__main__":
    main()
