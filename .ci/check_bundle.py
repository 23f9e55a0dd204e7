"""Check the libp2p bundle of an installed wheel. `.ci/release` runs this script.

The demo does not use the relay, the DHT or the plain dial. Each of them could call code that the
bundle omits, so they are exercised here.
"""

import asyncio
import os
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from importlib.resources import files
from importlib.util import find_spec
from typing import Any

from p2pnode.network.admission import OpenAdmission
from p2pnode.network.libp2p.host.host import request_response
from p2pnode.network.libp2p.plain_dial import DialIdentity, dial_all
from p2pnode.network.libp2p.services.relay_client import IDENTIFY, Identify
from p2pnode.network.libp2p.transport import Libp2pTransport, Reachability

NUM_BUNDLED_DISTRIBUTIONS = 8
TIMEOUT_SECONDS = 60
RENDEZVOUS_KEY = bytes(20)


def _check_licenses() -> None:
    directories = list((files("p2pnode._bundled") / "licenses").iterdir())
    assert len(directories) == NUM_BUNDLED_DISTRIBUTIONS, directories
    for directory in directories:
        assert any(file.name.startswith("LICENSE") for file in directory.iterdir()), directory


@asynccontextmanager
async def _run_transport(
    listen: list[str], reachability: Reachability
) -> AsyncIterator[Libp2pTransport]:
    transport = Libp2pTransport(os.urandom(32), listen, reachability)
    await transport.start(lambda event: None)
    try:
        yield transport
    finally:
        await transport.stop()


async def _check_services() -> None:
    responses: list[Identify] = []

    async def identify(connection: Any) -> bool:
        responses.append(await request_response(connection, IDENTIFY, None, Identify))
        return True

    async with (
        asyncio.timeout(TIMEOUT_SECONDS),
        _run_transport(["/ip4/127.0.0.1/tcp/0"], Reachability(relay=True)) as relay,
        _run_transport([], Reachability(via=relay.addresses)) as first,
        _run_transport([], Reachability(via=relay.addresses)) as second,
    ):
        await first.meet(RENDEZVOUS_KEY)
        (address,) = await second.meet(RENDEZVOUS_KEY)
        reasons = await dial_all(DialIdentity(os.urandom(32), OpenAdmission()), [address], identify)
    assert not reasons, reasons
    (response,) = responses
    assert response.agent_version == "py-libp2p/0.8.1", response
    assert response.signedPeerRecord, response


if __name__ == "__main__":
    assert find_spec("libp2p") is None, "the wheel must not install libp2p as a dependency"
    _check_licenses()
    asyncio.run(_check_services())
    print("bundle: licenses, relay, DHT and identify are OK")
