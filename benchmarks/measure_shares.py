"""Measures how two nodes with a large model split their time: training, handover and merging.

    python benchmarks/measure_shares.py --width 5000 --seconds 300

Two daemons on this machine over loopback, one thread each, learn from data of one kind with a
perceptron of 784, WIDTH, WIDTH and 10 units: 0.3 million parameters with 256, 29 with 5,000, 98
with 9,500. Prints their history for each interval between two evaluations.
"""

from __future__ import annotations

import argparse
import asyncio
import tempfile
import time
from pathlib import Path

from p2pnode.cli.demo.command import start
from p2pnode.cli.demo.nodes import DemoNode, stop
from p2pnode.config.config import Config
from p2pnode.monitoring.history import read

TASK = """
import torch
from torch import nn
from p2pnode import Task

def make_task(shard):
    images = torch.randn(4096, 784, generator=torch.Generator().manual_seed(shard.index))
    labels = (images @ torch.randn(784, 10, generator=torch.Generator().manual_seed(99))).argmax(1)
    hidden = (nn.Linear(784, {width}), nn.ReLU(), nn.Linear({width}, {width}), nn.ReLU())
    layers = (*hidden, nn.Linear({width}, 10))
    return Task(
        model=nn.Sequential(*layers),
        train_data=(images, labels),
        test_data=(images[:64], labels[:64]),
        loss=nn.functional.cross_entropy,
        optimizer=lambda parameters: torch.optim.SGD(parameters, lr=0.01),
    )
"""


def _config(directory: Path, index: int, every_s: float) -> Config:
    return Config(
        swarm="measured",
        name=f"node{index + 1}",
        data_dir=directory / f"node{index + 1}",
        task=f"{directory}/task.py:make_task",
        listen=("/ip4/127.0.0.1/tcp/0",),
        mdns=False,
        upnp=False,
        shard_index=index,
        shard_count=2,
        threads=1,
        mode="models",
        evaluate_every_s=every_s,
        checkpoint_every_s=3600.0,
    )


async def _measure(directory: Path, seconds: float) -> None:
    team = [DemoNode(_config(directory, index, seconds / 5)) for index in range(2)]
    try:
        await start(team)
        end = time.monotonic() + seconds
        while time.monotonic() < end:
            await asyncio.sleep(min(20.0, seconds))
            await asyncio.gather(*(node.refresh() for node in team))
            for node in team:
                node.check()
    finally:
        await stop(team)


def main() -> None:
    asked = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    asked.add_argument("--width", type=int, default=5000)
    asked.add_argument("--seconds", type=float, default=300)
    given = asked.parse_args()
    with tempfile.TemporaryDirectory(prefix="p2pnode-measure-") as name:
        directory = Path(name)
        (directory / "task.py").write_text(TASK.format(width=given.width))
        asyncio.run(_measure(directory, given.seconds))
        for node in "node1", "node2":
            for row in read(directory / node):
                if row["event"] == "test":
                    print(
                        node,
                        {
                            key: row.get(key)
                            for key in ("steps", "merges", "learning", "exchanging", "bytes_sent")
                        },
                    )


if __name__ == "__main__":
    main()
