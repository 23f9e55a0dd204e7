"""Measure the resident memory of `p2pnode relay`, idle and with every slot in use. Needs Linux.

    python -m benchmarks relay

As many nodes as the relay accepts make a reservation. Pairs of them fill all circuits,
and each of these sends to its partner as fast as it can. The relay's rate limit is low, so that
the buffers of all circuits are full in both directions.
"""

from __future__ import annotations

import asyncio
import tempfile
from pathlib import Path

from p2pnode.network.libp2p.services.relay_server import RelayLimits
from tests.support.relay_process import CHUNK, relay_process, send_chunks
from tests.support.relays import NOWHERE, Relays, circuits, link
from tests.support.waiting import until

NODES = RelayLimits().reservations_max
CHUNKS_PER_NODE = 8
FLAGS = ("--max-nodes-per-address", str(NODES), "--max-rate", "4 MB")  # All are on loopback.


async def measure(directory: Path) -> None:
    world = Relays()
    with relay_process(directory, *FLAGS) as relay:
        print(f"idle: {relay.peak_mib():.1f} MiB", flush=True)
        try:
            for number in range(NODES):
                await world.add(number, announce=NOWHERE, via=[relay.via])
            await until(lambda: all(map(circuits, world.nodes)), "all reservations")
            print(f"{NODES} nodes: {relay.peak_mib():.1f} MiB", flush=True)

            pairs = list(zip(world.nodes[::2], world.nodes[1::2], strict=True))
            del pairs[relay.printed["limits"]["circuits_max"] :]
            for first, second in pairs:
                await link(first, second)
            directions = pairs + [(second, first) for first, second in pairs]
            await asyncio.gather(
                *(send_chunks(sender, receiver, CHUNKS_PER_NODE) for sender, receiver in directions)
            )
            relayed_mib = len(directions) * CHUNKS_PER_NODE * len(CHUNK) / 2**20
            print(f"{len(pairs)} circuits, {relayed_mib:.0f} MiB: peak {relay.peak_mib():.1f} MiB")
            print(f"torch loaded: {relay.has_loaded('torch')}")
        finally:
            await asyncio.gather(*(node.transport.stop() for node in world.nodes))
        relay.stop()


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as temporary:
        asyncio.run(measure(Path(temporary)))
