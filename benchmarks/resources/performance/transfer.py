"""Measures moving a model between two nodes, and moving the same bytes by simpler methods.

Each method gets two processes for each size. In each round, all methods move the same amount in
turn, so that a busy machine affects them alike. Ratios are medians of the per-round ratios. Windows
and buffers grow during the first round, which is not counted.
"""

from __future__ import annotations

import asyncio
import statistics
from collections.abc import Sequence
from contextlib import AsyncExitStack

from benchmarks.resources.performance.children import (
    BenchError,
    Child,
    Document,
    machine,
    progress,
    ratio,
    spread,
)

MIB = 1 << 20
MIB_MAX = 1024  # simple methods keep their bytes in memory twice, a node three times
OURS = "ours"
WAYS = {
    OURS: (
        "real nodes: core, driver, Merkle proofs, blob store on disk, SQLite, libp2p transport; "
        "the training process alone is replaced (RandomModelTrainer). From the offer's arrival to "
        "the last chunk verified and written"
    ),
    "tls": "asyncio, TLS 1.3, writes of 1 MiB, memory to memory",
    "tcp": "asyncio, TCP, writes of 1 MiB, memory to memory",
}
PINGS = 100
BULK_MOVES = 3  # models moved while round trips are measured: enough pings at 64 MiB and more
CONNECTS = 20
NODE = "benchmarks.resources.performance.node"
SOCKETS = "benchmarks.resources.performance.sockets"

Pair = list[Child]  # the sender of the next transfer, and its reader


async def measure(sizes: Sequence[int], repeat: int, damage: str) -> Document:
    """Measure all `sizes` (MiB).

    `damage`: the method that flips a byte, to test that this is noticed.

    Raises BenchError when a transfer fails or a digest is wrong.
    """
    figures = []
    for mib in sizes:
        async with AsyncExitStack() as stack:
            pairs = {way: await _connected(stack, way, mib * MIB) for way in WAYS}
            figures.append(await _rounds(pairs, repeat, mib, damage))
            if mib == max(sizes):
                progress("round trips")
                trips = await _round_trips(pairs[OURS])
    progress("connection set-up")
    async with AsyncExitStack() as stack:
        listener, dialer = await _start(stack, "transport", NODE)
        connects = [await dialer.ask("connect", listener.address) for _ in range(CONNECTS)]
    return {
        "ok": True,
        "repeat": repeat,
        "ways": WAYS,
        "sizes": figures,
        "round_trip": {OURS: trips},
        "connect": {OURS: _quantiles(connects)},
        **machine(),
    }


async def _start(stack: AsyncExitStack, name: str, *args: str) -> Pair:
    return await asyncio.gather(
        *(Child.start(stack, f"{name} {number}", *args) for number in (1, 2))
    )


async def _connected(stack: AsyncExitStack, way: str, size: int) -> Pair:
    """Start the two processes of a method, for transfers of `size` bytes, and connect them."""
    name, module = ("node", NODE) if way == OURS else (way, SOCKETS)
    sender, reader = pair = await _start(stack, name, module, str(size), way)
    await reader.ask("join", sender.address)
    if way == OURS:
        for node in pair:
            await node.ask("met")
    return pair


async def _rounds(pairs: dict[str, Pair], repeat: int, mib: int, damage: str) -> Document:
    """Return speeds in MB/s (10^6 bytes), both processes' CPU seconds, and relative speeds."""
    speeds: dict[str, list[float]] = {way: [] for way in pairs}
    costs: dict[str, list[float]] = {way: [] for way in pairs}
    for number in range(repeat + 1):
        progress(f"{mib} MiB, round {number} of {repeat}")
        for way, pair in pairs.items():
            try:
                seconds, cpu = await _move(way, pair, way == damage)
            except BenchError as error:
                raise BenchError(f"{way}, {mib} MiB: {error}") from None
            if number:
                speeds[way].append(mib * MIB / 1e6 / seconds)
                costs[way].append(cpu / (mib * MIB / 1e9))
    return {
        "mib": mib,
        **{f"ratio_to_{way}": ratio(speeds[OURS], speeds[way]) for way in pairs if way != OURS},
        "ways": {
            way: {
                **spread("mb_per_s", speeds[way]),
                "cpu_s_per_gb": round(statistics.median(costs[way]), 3),
            }
            for way in pairs
        },
    }


async def _move(way: str, pair: Pair, damage: bool) -> tuple[float, float]:
    """Measure one transfer: seconds at the reader, and CPU seconds of both processes."""
    sender, reader = pair
    digest = await sender.ask("make", damage)
    before = await sender.ask("cpu")
    if way == OURS:
        await _publish(pair)
    done = await reader.ask("receive", digest)
    return done["seconds"], done["cpu"] + await sender.ask("cpu") - before


async def _publish(nodes: Pair) -> None:
    """Have the sender offer its model. The nodes take turns."""
    await nodes[0].ask("publish")
    nodes.reverse()


async def _round_trips(nodes: Pair) -> Document:
    bulk = []
    for _ in range(BULK_MOVES):
        sender, reader = nodes
        await sender.ask("make")
        await _publish(nodes)
        bulk += await reader.ask("round_trips_in_bulk")
    return {
        "idle": _quantiles([await sender.ask("ping") for _ in range(PINGS)]),
        "during_bulk": _quantiles(bulk),
    }


def _quantiles(times: Sequence[float]) -> Document:
    cuts = statistics.quantiles(times, n=100, method="inclusive")
    return {
        "p50_ms": round(cuts[49] * 1e3, 3),
        "p99_ms": round(cuts[98] * 1e3, 3),
        "count": len(times),
    }
