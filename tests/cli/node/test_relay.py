"""`p2pnode relay`, as a real process with real libp2p clients."""

import socket
import sys
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from p2pnode.cli.render import ExitStatus
from p2pnode.errors import ErrorCode
from p2pnode.protocols.api.events import DialFailed, PeerUp
from p2pnode.status.network import ReachabilityState
from tests.support.commands import command
from tests.support.errors import printed_code
from tests.support.relay_process import relay_process, send_chunks
from tests.support.relays import NOWHERE, Relays, circuits, inner
from tests.support.waiting import until

pytestmark = pytest.mark.realtime

RENDEZVOUS = bytes(range(32))


@pytest.fixture
async def world() -> AsyncIterator[Relays]:
    relays = Relays()
    yield relays
    await relays.close()


@pytest.mark.smoke
@pytest.mark.skipif(sys.platform != "linux", reason="reads /proc")
async def test_hidden_nodes_meet_through_small_relay_without_torch(
    tmp_path: Path, world: Relays
) -> None:
    with relay_process(tmp_path) as relay:
        alice = await world.add(1, announce=NOWHERE, via=[relay.via])
        bob = await world.add(2, announce=NOWHERE, via=[relay.via])
        await bob.transport.meet(RENDEZVOUS)
        found = await alice.transport.meet(RENDEZVOUS)
        assert circuits(bob)[0] in found
        alice.transport.dial(bob.peer, circuits(bob))
        await alice.next(PeerUp)
        await bob.next(PeerUp)
        await send_chunks(alice, bob, 8)
        assert inner(alice).nat_status().reachability is ReachabilityState.PRIVATE

        alice.transport.dial(None, (relay.via,))
        await alice.next(DialFailed)  # A relay is nobody's peer.

        assert relay.has_loaded("cryptography")
        assert not relay.has_loaded("torch")
        assert relay.peak_mib() < 100
        assert "Traceback" not in relay.stop()


@pytest.mark.long
def test_address_survives_restart_and_taken_port_is_an_error(tmp_path: Path) -> None:
    with relay_process(tmp_path) as first:
        assert not first.printed["public"]
        log = first.stop()
        assert "--announce" in log
        assert f"export P2PNODE_VIA={first.via}" in log
    port = int(first.via.split("/")[4])
    with relay_process(tmp_path, "--announce", "relay.example.org") as second:
        expected = f"/dns/relay.example.org/tcp/{port}/p2p/{first.printed['peer_id']}"
        assert (second.via, second.printed["public"]) == (expected, True)
        assert "--announce" not in second.stop()
    with socket.create_server(("127.0.0.1", port)):
        done = command("relay", "--data-dir", tmp_path, "--listen", "/ip4/127.0.0.1/tcp/0")
    assert printed_code(done.stderr) is ErrorCode.CANNOT_LISTEN


async def test_refuses_nodes_above_limit(tmp_path: Path, world: Relays) -> None:
    with relay_process(tmp_path, "--max-nodes", "1", "--max-rate", "1 MB/s") as relay:
        assert relay.printed["limits"]["bytes_per_s"] == 1_000_000
        first = await world.add(1, announce=NOWHERE, via=[relay.via])
        await until(lambda: bool(circuits(first)), "a reservation")
        second = await world.add(2, announce=NOWHERE, via=[relay.via])
        await until(lambda: inner(second).nat_status().relay_nodes[0].error, "a refusal")
        assert not circuits(second)


@pytest.mark.parametrize(
    ("flags", "code"),
    [
        ("--announce 0.0.0.0", ErrorCode.INVALID_ADDRESS),
        ("--announce 203.0.113", ErrorCode.INVALID_ADDRESS),
        ("--announce https://example.org", ErrorCode.INVALID_ADDRESS),
        ("--announce example.org:70000", ErrorCode.INVALID_ADDRESS),
        ("--announce /", ErrorCode.INVALID_ADDRESS),
        ("--listen 4001", ErrorCode.INVALID_ADDRESS),
        ("--max-circuit-size 99999999TB", ErrorCode.INVALID_VALUE),
        ("--max-rate 0", ErrorCode.INVALID_VALUE),
        ("--port 443 --listen /ip4/127.0.0.1/tcp/0", ErrorCode.CONFLICTING_SETTINGS),
    ],
)
def test_rejects_invalid_flags(tmp_path: Path, flags: str, code: ErrorCode) -> None:
    done = command("relay", "--data-dir", tmp_path, *flags.split())
    assert (done.returncode, printed_code(done.stderr)) == (ExitStatus.BAD_INPUT, code)
