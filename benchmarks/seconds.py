"""Measures whether a second machine saves time, in seconds, over a link with a long round trip.

    python -m benchmarks seconds

Two real members train a small transformer on Tiny Shakespeare at full speed, in a planned run with
default settings. Each shares one core with its node, and a proxy delays their connection. For
comparison, one machine trains for as many steps, and for half as many again. Each run completes its
learning-rate schedule.

A speed-up is what one machine needs for the pair's held-out loss, over what the slower member has
needed, including `join` and `close`. Both members have an invitation, and start at once. A seed
takes two idle cores for five minutes. Linux only.
"""

import argparse
import asyncio
import json
import os
import socket
import tempfile
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import AsyncExitStack, closing, suppress
from functools import partial
from pathlib import Path
from statistics import fmean

import torch
from torch import Tensor, nn
from torch.nn.functional import cross_entropy
from torch.optim.lr_scheduler import OneCycleLR

from benchmarks import ROOT, size
from benchmarks.common import data
from benchmarks.common.jobs import Measurement
from benchmarks.common.processes import create_swarm
from benchmarks.common.records import Runs, cell, format_mean, markdown
from benchmarks.size import MB, MEMBERS, Figures
from benchmarks.workloads.models import Transformer
from p2pnode import join

CHARACTERS = 128
CONTEXT = 32
BATCH_SIZE = 8
RATE = 3e-3
TRAINING_ROWS = 1_000_000
HELD_OUT_STRIDE = 100
ALONE_FACTORS = (1.0, 1.5)  # Of the steps. These runs take one core each, as the members do.
STEPS = 6000
ROUND_TRIP_MS = 100
HOST = "127.0.0.1"
READ_BYTES = 1 << 16


class Training:
    """One machine's model, optimizer and batches."""

    def __init__(self, *, seed: int, index: int, steps: int) -> None:
        rows = torch.tensor(list(data.shakespeare_bytes())).unfold(0, CONTEXT + 1, 1)
        self._rows = rows[:TRAINING_ROWS]
        self._held_out = rows[TRAINING_ROWS + HELD_OUT_STRIDE :: HELD_OUT_STRIDE]
        self.steps = steps
        self._generator = torch.Generator().manual_seed(100 * seed + index)
        torch.manual_seed(seed)
        self.model = Transformer(context=CONTEXT, characters=CHARACTERS)
        self._optimizer = torch.optim.AdamW(self.model.parameters(), RATE, fused=True)
        self._schedule = OneCycleLR(
            self._optimizer, RATE, steps, pct_start=0.05, final_div_factor=1, cycle_momentum=False
        )

    def run(self, after_step: Callable[[Tensor], None] = lambda loss: None) -> Figures:
        """Take all steps, and return their number and their wall time."""
        started = time.monotonic()
        for _ in range(self.steps):
            batch = torch.randint(len(self._rows), (BATCH_SIZE,), generator=self._generator)
            loss = self._loss(self._rows[batch])
            loss.backward()
            nn.utils.clip_grad_norm_(self.model.parameters(), max_norm=1.0)
            self._optimizer.step()
            self._optimizer.zero_grad()
            self._schedule.step()
            after_step(loss)
        return {"steps": self.steps, "seconds": time.monotonic() - started}

    @torch.no_grad()
    def held_out_loss(self) -> float:
        return float(self._loss(self._held_out))

    def _loss(self, rows: Tensor) -> Tensor:
        return cross_entropy(self.model(rows[:, :-1]), rows[:, 1:])


def run_member(args: argparse.Namespace, name: str, directory: Path) -> None:
    """Train on one core, and leave the figures in `directory`. Without ports, train alone."""
    index = MEMBERS.index(name)
    os.sched_setaffinity(0, {sorted(os.sched_getaffinity(0))[index]})
    [seed] = args.seeds
    if args.ports:
        training = Training(seed=seed, index=index, steps=args.steps)
        figures = train_together(training, name, directory, args.ports[index])
    else:
        training = Training(seed=seed, index=0, steps=round(args.steps * ALONE_FACTORS[index]))
        size.start_together(name, directory)
        figures = training.run()
    figures["loss"] = training.held_out_loss()
    size.write_atomically(directory / f"{name}.json", json.dumps(figures))


def train_together(training: Training, name: str, directory: Path, ports: list[int]) -> Figures:
    """Train as a member. `ports` are those of its node and of its proxy."""
    config = size.LOOPBACK | {
        key: [f"/ip4/{HOST}/tcp/{port}"]
        for key, port in zip(("listen", "announce"), ports, strict=True)
    }
    if name == MEMBERS[0]:
        size.write_atomically(directory / "invitation", create_swarm(directory / name, config))
    invitation = size.wait_for(directory / "invitation")
    size.start_together(name, directory)
    started = time.monotonic()
    with join(
        training.model,
        steps=training.steps,
        min_members=len(MEMBERS),
        invitation=invitation,
        data_dir=directory / name,
        config=config,
    ) as swarm:
        meter = size.Meter(swarm)
        figures = training.run(meter.step)
        meter.watch.stop()
        costs = meter.figures(figures["seconds"])
    total_s = time.monotonic() - started
    figures["join and close: s"] = total_s - figures["seconds"]
    figures["seconds"] = total_s
    figures["rounds"] = costs["rounds"]
    return figures | {key: value for key, value in costs.items() if key.startswith("per round")}


class DelayingProxy:
    """Forwards TCP connections, with a delay in each direction and no limit on bandwidth."""

    def __init__(self, delay_s: float) -> None:
        self.forwarded_bytes = 0
        self._delay_s = delay_s

    async def forward(
        self, port: int, reader: asyncio.StreamReader, writer: asyncio.StreamWriter
    ) -> None:
        """Connect a client to `port`."""
        with closing(writer), suppress(ConnectionRefusedError):
            far_reader, far_writer = await asyncio.open_connection(HOST, port)
            await asyncio.gather(self._pump(reader, far_writer), self._pump(far_reader, writer))

    async def _pump(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with closing(writer), suppress(OSError):
            while chunk := await reader.read(READ_BYTES):
                self.forwarded_bytes += len(chunk)
                asyncio.get_running_loop().call_later(self._delay_s, writer.write, chunk)
            await asyncio.sleep(self._delay_s)


def run_processes(options: Sequence[str]) -> list[Figures]:
    """Run `run_member` in two processes, and return their figures."""
    arguments = ["-m", "benchmarks.seconds", *options]
    with tempfile.TemporaryDirectory() as directory:
        members, failure = size.run_pair(arguments, Path(directory), source=ROOT, reserve_gb=0)
    messages = [line for member in members for line in member.pop("stderr")]
    if failure is not None:
        raise RuntimeError("\n".join([failure, *messages]))
    return members


async def run_through(proxy: DelayingProxy, options: Sequence[str]) -> list[Figures]:
    """Run two members that announce only the ports of `proxy`."""
    async with AsyncExitStack() as stack:
        for _ in MEMBERS:
            with socket.create_server((HOST, 0)) as unused:
                port = unused.getsockname()[1]
                server = await asyncio.start_server(partial(proxy.forward, port), HOST, 0)
            await stack.enter_async_context(server)
            options = [*options, "--ports", str(port), str(server.sockets[0].getsockname()[1])]
        return await asyncio.to_thread(run_processes, options)


def speed_up(alone: Sequence[Figures], pair: Sequence[Figures], unit: str) -> float:
    """Return the speed-up in "steps" or "seconds", if the loss is linear in their logarithm."""
    short, long = alone
    loss = fmean(member["loss"] for member in pair)
    fraction = (short["loss"] - loss) / (short["loss"] - long["loss"])
    needed = short[unit] * (long[unit] / short[unit]) ** fraction
    return needed / max(member[unit] for member in pair)


def measure(seed: int, *, steps: int = STEPS, round_trip_ms: int = ROUND_TRIP_MS) -> Figures:
    """Train alone and as a pair, and return the figures of one seed."""
    options = [f"--seeds={seed}", f"--steps={steps}"]
    proxy = DelayingProxy(delay_s=round_trip_ms / 1000 / 2)
    alone = run_processes(options)
    pair = asyncio.run(run_through(proxy, options))
    return {
        "seed": seed,
        "speed-up in steps": speed_up(alone, pair, "steps"),
        "speed-up in seconds": speed_up(alone, pair, "seconds"),
        "through the proxy: MB": proxy.forwarded_bytes / MB,
        "alone": alone,
        "pair": pair,
    }


MEASUREMENTS = [Measurement(name="seconds/pair", run=measure, minutes=4, is_timed=True)]


def table(results: Mapping[str, Runs]) -> str:
    """Return the speed-ups, and the times of the slower member."""
    runs = results["pair"]
    row = [cell(runs, f"speed-up in {unit}", digits=2) for unit in ("steps", "seconds")]
    for figure in ("seconds", "join and close: s"):
        seconds = (max(member[figure] for member in run["pair"]) for run in runs)
        row.append(format_mean(seconds, digits=0))
    header = ["speed-up in steps", "in seconds", "total, s", "of which `join` and `close`"]
    return markdown(header, [row])


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--seeds", type=int, nargs="+", default=[1, 2, 3])
    parser.add_argument("--steps", type=int, default=STEPS, help="of each member")
    parser.add_argument("--round-trip-ms", type=int, default=ROUND_TRIP_MS)
    parser.add_argument("--member", nargs=2, help=argparse.SUPPRESS)
    parser.add_argument("--ports", type=int, nargs=2, action="append", help=argparse.SUPPRESS)
    args = parser.parse_args()
    if args.member:
        run_member(args, args.member[0], Path(args.member[1]))
        return

    results = []
    for seed in args.seeds:
        result = measure(seed, steps=args.steps, round_trip_ms=args.round_trip_ms)
        results.append(result)
        print(json.dumps(result), flush=True)
    print(table({"pair": results}))


if __name__ == "__main__":
    main()
