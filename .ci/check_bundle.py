"""Checks an installed wheel: licences are there, and its libp2p relays, finds peers by the DHT and answers `doctor`.

Used by `.ci/release` only. The demo uses none of these services, and each could call a part that the bundle leaves out.
"""

from __future__ import annotations

import asyncio
import os
from contextlib import AsyncExitStack
from importlib.resources import files

from p2pnode.network.libp2p.probe import ProbeIdentity, probe
from p2pnode.network.libp2p.transport import Libp2pTransport, Reachability


async def main() -> None:
    licences = {one.name: {file.name for file in one.iterdir()} for one in (files("p2pnode._bundled") / "licences").iterdir()}
    assert len(licences) == 8, licences
    assert all(any(name.startswith("LICENSE") for name in names) for names in licences.values()), licences
    async with AsyncExitStack() as stack, asyncio.timeout(60):

        async def started(listen: list[str], reachability: Reachability) -> Libp2pTransport:
            transport = Libp2pTransport(os.urandom(32), listen, reachability)
            await transport.start(lambda event: None)
            stack.push_async_callback(transport.stop)
            return transport

        relay = await started(["/ip4/127.0.0.1/tcp/0"], Reachability(relay=True))
        first, second = [await started([], Reachability(via=relay.addresses)) for _ in range(2)]
        await first.meet(bytes(20))
        (address,) = await second.meet(bytes(20))
        (trace,) = await probe(ProbeIdentity(os.urandom(32), bytes(16), is_linked=True), [address])
        assert {"relay", "echo"} <= set(trace.passed), trace
        assert trace.agent == "py-libp2p/0.8.1", trace
        assert trace.record_at is not None, trace
    print("the bundle has its licences; relay, DHT and identify work")


asyncio.run(main())
