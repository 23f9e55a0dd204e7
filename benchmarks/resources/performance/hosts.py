"""Runs many real nodes in one process, to measure their cost and the time until all have met.

Each node is complete (core, driver, SQLite, blob store and libp2p host), except that its model is
random bytes. All nodes join through the first one.
"""

from __future__ import annotations

import asyncio
import gc
import sys
import tempfile
import threading
import time
from collections import Counter
from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack
from functools import partial
from pathlib import Path

import networkx as nx
import psutil

from benchmarks.resources.performance.children import (
    BenchError,
    Child,
    Document,
    bench_config,
    progress,
    serve,
)
from benchmarks.resources.performance.given_model import RandomModelTrainer
from p2pnode.network.admission import AdmissionCheck
from p2pnode.network.libp2p.transport import Libp2pTransport
from p2pnode.node.node import Node
from p2pnode.protocols.wire.identity import PeerId, peer_text

MODEL_BYTES = 4096
# How long a thread returning from a socket call waits for the GIL. There are hundreds of threads.
SWITCH_S = 0.0002

# A node's id, those of its active peers, and the number of peers that it has ever known.
Seen = tuple[str, list[str], int]


class CountingTransport(Libp2pTransport):
    """The daemon's own transport, which also counts the dials that its core asks for."""

    dials = 0

    def dial(self, peer: PeerId | None, addresses: tuple[str, ...]) -> None:
        self.dials += 1
        super().dial(peer, addresses)


async def main() -> None:
    """Run the parent's commands until stdin closes."""
    nodes: dict[Node, set[PeerId]] = {}  # each with the peers that it has ever known
    transports: list[CountingTransport] = []

    def transport(seed: bytes, admission: AdmissionCheck) -> CountingTransport:
        transports.append(CountingTransport(seed, admission=admission))
        return transports[-1]

    async def start(join: list[str]) -> list[str]:
        """Start one more node. Returns its address."""
        config = bench_config(Path(directory, str(len(nodes))), join=join)
        node = await stack.enter_async_context(
            Node(config, transport=transport, trainer=partial(RandomModelTrainer, size=MODEL_BYTES))
        )
        nodes[node] = set()
        return [node.addresses[0]]

    async def look() -> list[Seen]:
        seen = []
        for node, heard in nodes.items():
            now = node._driver.snapshot()
            heard.update(contact.peer for contact in now.known)
            seen.append(
                (
                    node.peer_id,
                    [peer_text(peer.peer) for peer in now.peers if peer.active],
                    len(heard),
                )
            )
        return seen

    def counts() -> Document:
        """Return totals over all nodes. Bytes include the overhead of Noise, Yamux and identify."""
        return {
            "cpu": time.process_time(),
            "dials": sum(transport.dials for transport in transports),
            "bytes_sent": sum(transport.total.wire_bytes_sent or 0 for transport in transports),
        }

    async def idle(seconds: float) -> Document:
        """Measure `counts` per second over `seconds` of idling, then memory, threads and files."""
        gc.collect()
        before = counts()
        began = time.perf_counter()
        await asyncio.sleep(seconds)
        return {
            **{
                name: (value - before[name]) / (time.perf_counter() - began)
                for name, value in counts().items()
            },
            "mib": memory_mib(psutil.Process()),
            "threads": threading.active_count(),
            "open_files": psutil.Process().num_fds(),
            "links": sum(len(node.status().peer_list) for node in nodes),
        }

    async def stop() -> None:
        await asyncio.gather(*(node.stop() for node in nodes))

    sys.setswitchinterval(SWITCH_S)
    with tempfile.TemporaryDirectory(prefix="p2pnode-bench-") as directory:
        async with AsyncExitStack() as stack:  # ends the nodes that weren't stopped
            await serve(None, start, look, idle, stop)


def memory_mib(process: psutil.Process) -> float:
    """Return the resident memory of a process."""
    return float(process.memory_info().rss / (1 << 20))


# The parent's side of `python -m benchmarks performance hosts`. The nodes run in child processes,
# so that other code doesn't count toward their memory. An interpreter uses one core, so a large
# swarm is spread over several processes.


COUNT_EACH = 25  # Nodes per process. With 50, some time out waiting for the GIL.
IDLE_CPU_MAX = 0.01  # The target for an idle node, relative to one core.
POLL_S = 0.25  # between two calls of `look`


async def measure(count: int, seconds: float, idle_s: float) -> Document:
    """Start `count` nodes, wait at most `seconds` until they know each other, measure them idle.

    Raises BenchError.
    """
    groups = [range(first, min(first + COUNT_EACH, count)) for first in range(0, count, COUNT_EACH)]
    async with AsyncExitStack() as stack:
        children = [
            await Child.start(
                stack,
                f"the process of nodes {group[0]} to {group[-1]}",
                "benchmarks.resources.performance.hosts",
            )
            for group in groups
        ]
        progress(
            f"starting {count} nodes in {len(groups)} process{'es' if len(groups) > 1 else ''}"
        )
        began = time.perf_counter()
        base_mib = []
        join = list[str]()
        for child, group in zip(children, groups, strict=True):
            for number in group:
                address = await child.ask("start", join)
                join = join or address
                if number == group[0]:  # it has loaded every module
                    base_mib.append(memory_mib(psutil.Process(child.process.pid)))
        start_s = time.perf_counter() - began
        progress("waiting until all have heard of all")

        async def look() -> list[Seen]:
            return [seen for child in children for seen in await child.ask("look")]

        connected_s, all_heard_s, heard_least = await meet(look, seconds)
        progress(f"{idle_s:.0f} s of idleness")
        total = Counter[str]()
        for idle in await asyncio.gather(
            *(child.ask("idle", idle_s, seconds=idle_s + 60) for child in children)
        ):
            total.update(idle)
        await asyncio.gather(*(child.ask("stop") for child in children))
    return {
        "ok": total["cpu"] / count <= IDLE_CPU_MAX,
        "count": count,
        "processes": len(groups),
        "start_s": round(start_s, 1),
        "connected_s": connected_s,
        "all_heard_s": all_heard_s,
        "heard_least": heard_least,
        "idle_s": idle_s,
        "idle_cpu_percent_per_node": round(100 * total["cpu"] / count, 3),
        "dials_per_node_s": round(total["dials"] / count, 3),
        "bytes_sent_per_node_s": round(total["bytes_sent"] / count, 1),
        "first_node_mib": round(base_mib[0], 1),
        "mib_per_node": round((total["mib"] - sum(base_mib)) / max(1, count - len(groups)), 2),
        "threads": total["threads"],
        "open_files": total["open_files"],
        "links": total["links"] // 2,
    }


async def meet(
    look: Callable[[], Awaitable[list[Seen]]], seconds: float
) -> tuple[float, float | None, int]:
    """Wait until all nodes know each other, or `seconds` are over.

    `look` returns what each node sees.

    Returns the seconds until all nodes were connected; the seconds until all knew each other, None
    if they never did; and the fewest peers that any node has ever known. Raises BenchError when the
    nodes never were connected.
    """
    began = time.perf_counter()
    connected_s = None
    while True:
        nodes = await look()
        now = round(time.perf_counter() - began, 1)
        heard_least = min(heard for _, _, heard in nodes)
        if connected_s is None and nx.is_connected(
            nx.from_dict_of_lists({node: peers for node, peers, _ in nodes})
        ):
            connected_s = now
        if connected_s is not None and heard_least >= len(nodes) - 1:
            return connected_s, now, heard_least
        if now >= seconds:
            if connected_s is None:
                raise BenchError(f"{len(nodes)} nodes were not one overlay within {seconds:.0f} s")
            return connected_s, None, heard_least
        await asyncio.sleep(POLL_S)


if __name__ == "__main__":
    asyncio.run(main())
