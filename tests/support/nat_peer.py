"""Runs a transport inside a namespace of `tests/support/nat_lab.py`.

It reads commands from stdin and prints events as JSON lines.

`python -m tests.support.nat_peer NUMBER LISTEN [relay] [VIA...]`; commands: `dial ADDRESS`, `send
PEER COUNT` (chunks), `status`.
"""

import asyncio
import json
import sys
from collections import Counter

from p2pnode.network.libp2p.transport import Libp2pTransport, Reachability
from p2pnode.network.transport import TransportEvent
from p2pnode.protocols.api.events import DialFailed, Frame, PeerDown, PeerUp, Reachable
from p2pnode.protocols.wire.identity import peer_from_text, peer_text
from p2pnode.protocols.wire.messages import CIRCUIT
from p2pnode.status.serialization import to_json
from tests.support.transports import seed

CHUNK = bytes(256 * 1024)


def say(**what: object) -> None:
    """Print a line for the parent process."""
    print(json.dumps(what), flush=True)


async def main(number: int, listen: str, *more: str) -> None:
    via = [argument for argument in more if argument != "relay"]
    transport = Libp2pTransport(
        seed(number), (listen,), Reachability(relay="relay" in more, via=via)
    )
    frames: Counter[str] = Counter()

    def on_event(event: TransportEvent) -> None:
        match event:
            case PeerUp(peer, address, dialed):
                say(
                    event="up",
                    peer=peer_text(peer),
                    address=address,
                    dialed=dialed,
                    relayed=CIRCUIT in address,
                )
            case PeerDown(peer, reason):
                say(event="down", peer=peer_text(peer), reason=reason)
            case DialFailed(_, _, reason):
                say(event="failed", reason=reason)
            case Reachable(addresses):
                say(event="reachable", addresses=addresses)
            case Frame(peer):
                frames[peer_text(peer)] += 1

    await transport.start(on_event)
    say(event="ready", addresses=transport.addresses)
    reader = asyncio.StreamReader()
    await asyncio.get_running_loop().connect_read_pipe(
        lambda: asyncio.StreamReaderProtocol(reader), sys.stdin
    )
    while line := await reader.readline():
        match line.decode().split():
            case ["dial", address]:
                transport.dial(None, (address,))
            case ["send", peer, count]:
                sent = 0
                while sent < int(count):
                    sent += transport.send(peer_from_text(peer), CHUNK, bulk=True)
                    await asyncio.sleep(0.002)
                say(event="sent")
            case ["status"]:
                say(event="status", frames=dict(frames), **to_json(transport.nat_status()))
    await transport.stop()


if __name__ == "__main__":
    asyncio.run(main(int(sys.argv[1]), *sys.argv[2:]))
