"""Measures what real daemons learn in a given time, and the bytes that they send.

    python -m benchmarks daemons examples/sentiment.py:make_task --mode scalars \
        --seconds 600

Runs four daemons over loopback, with even shards and one thread each. Periodically prints the
number of steps or entries and the mean test loss and accuracy, and at the end a JSON document.
Except in `models` mode, learning is then paused until the nodes' models are bit-identical.
`--kill` kills and restarts two daemons halfway through.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import json
import tempfile
import time
from pathlib import Path
from statistics import fmean
from typing import Any

from p2pnode.cli.demo.command import start
from p2pnode.cli.demo.nodes import DemoNode, kill_now, stop
from p2pnode.config.config import Config, modes_using
from p2pnode.errors import ControlError, NotRunning
from p2pnode.monitoring.client import ask_async
from p2pnode.protocols.modes import LEARNING_MODES

LOOK_S = 20.0
SETTLE_S_MAX = 300.0  # includes the final evaluation, on a busy machine
KEYS = (
    "name",
    "steps",
    "merges",
    "bytes_sent",
    "bytes_received",
    "start_loss",
    "test_loss",
    "test_accuracy",
)
SCALAR_KEYS = ("ledger_entries", "bytes_per_gradient", "state_digest")


def _config(given: argparse.Namespace, index: int, directory: Path) -> Config:
    return Config(
        swarm="measured",
        name=f"node{index + 1}",
        data_dir=directory / f"node{index + 1}",
        task=given.task,
        listen=("/ip4/127.0.0.1/tcp/0",),
        mdns=False,
        upnp=False,
        shard_index=index,
        shard_count=given.nodes,
        alpha=given.alpha,
        threads=1,
        mode=given.mode,
        **{
            key: getattr(given, key)
            for key in ("local_steps", "batch_entries")
            if given.mode in modes_using(key)
        },
        cycle_s=given.cycle_s,
        evaluate_every_s=given.evaluate_every_s,
        checkpoint_every_s=600.0,
    )


def _mean(team: list[DemoNode], key: str) -> float | None:
    known = [node.figure(key) for node in team if node.figure(key) is not None]
    return round(fmean(known), 4) if known else None


async def _pause(node: DemoNode) -> None:
    with contextlib.suppress(NotRunning, ControlError, TimeoutError):
        await ask_async(node.config.data_dir, {"do": "pause"}, 10.0)


async def _start_again(node: DemoNode) -> None:
    """Kill the daemon and its training process, and restart them."""
    kill_now([node])
    if node.ended is not None:
        await node.ended
    await node.start()


def _settled(team: list[DemoNode]) -> bool:
    return _same_bits(team) and all(
        node.figure("paused") and node.figure("evaluated") and node.figure("ledger").settled
        for node in team
    )


def _same_bits(team: list[DemoNode]) -> bool:
    return len({node.figure("state_digest") or node.config.name for node in team}) == 1


async def _measure(given: argparse.Namespace, directory: Path) -> dict[str, Any]:
    team = [DemoNode(_config(given, index, directory)) for index in range(given.nodes)]
    looks: list[dict[str, Any]] = []
    done = "ledger_entries" if not LEARNING_MODES[given.mode].exchanges_models else "steps"
    try:
        await start(team)
        began = time.monotonic()
        end = given.seconds
        while (now := time.monotonic() - began) < end:
            await asyncio.sleep(min(LOOK_S, end - now))
            if given.kill and now > end / 2:
                given.kill = False
                await asyncio.gather(*(_start_again(node) for node in team[: given.nodes // 2]))
            await asyncio.gather(*(node.refresh() for node in team))
            for node in team:
                node.check()
            look = {"seconds": round(time.monotonic() - began), "loss": _mean(team, "test_loss")}
            look |= {
                "accuracy": _mean(team, "test_accuracy"),
                "done": [node.figure(done) for node in team],
            }
            looks.append(look)
            print(look, flush=True)
        if not LEARNING_MODES[given.mode].exchanges_models:
            await asyncio.gather(*(_pause(node) for node in team))
            while not _settled(team) and time.monotonic() - began < end + SETTLE_S_MAX:
                await asyncio.sleep(1)
                await asyncio.gather(*(node.refresh() for node in team))
        document = {
            "task": given.task,
            "mode": given.mode,
            "seconds": round(time.monotonic() - began),
            "looks": looks,
        }
        keys = (*KEYS, *(SCALAR_KEYS if not LEARNING_MODES[given.mode].exchanges_models else ()))
        return {
            **document,
            "settled": _settled(team),
            "same_bits": _same_bits(team),
            "nodes": [{key: node.figure(key) for key in keys} for node in team],
        }
    finally:
        await stop(team)


def main() -> None:
    asked = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    asked.add_argument("task")
    asked.add_argument("--mode", default="scalars")
    asked.add_argument("--seconds", type=float, default=600)
    asked.add_argument("--nodes", type=int, default=4)
    asked.add_argument("--alpha", type=float, default=0.0)
    asked.add_argument("--local-steps", type=int, default=8)
    asked.add_argument("--run-entries", type=int, default=16)
    asked.add_argument("--cycle-s", type=float, default=0.5)
    asked.add_argument("--evaluate-every-s", type=float, default=60.0)
    asked.add_argument(
        "--kill", action="store_true", help="kill and restart half of the nodes halfway through"
    )
    given = asked.parse_args()
    with tempfile.TemporaryDirectory(prefix="p2pnode-measure-") as directory:
        print(json.dumps(asyncio.run(_measure(given, Path(directory)))))


if __name__ == "__main__":
    main()
