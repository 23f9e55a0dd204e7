"""Real daemons under awkward network conditions.

These are small MTUs, IPv6 only, local names, duplicate addresses and system sleep. Each test has a
separate network namespace, so no traffic leaves this machine.
"""

import asyncio
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest

from p2pnode.monitoring.client import ask
from p2pnode.node import suspension
from p2pnode.protocols.api.events import PeerUp
from p2pnode.protocols.wire.identity import Identity, peer_text
from p2pnode.status.link_failures import LinkFailure
from tests.support.namespaces import namespace, shell  # noqa: F401 - a fixture
from tests.support.processes import P2PNODE_PLAIN, SOMEBODY, environment
from tests.support.relay_process import send_chunks
from tests.support.relays import Relays
from tests.support.waiting import wait_for

NOBODY = peer_text(Identity(b"\x09" * 32).peer)

in_namespace = pytest.mark.usefixtures("namespace")


@contextmanager
def daemon(directory: Path, *flags: str) -> Iterator[str]:
    """Run a daemon with stdout in a file, as `p2pnode run > join.txt` does.

    Yield the line that other nodes use to join.
    """
    out = directory.with_suffix(".out")
    words = [
        *P2PNODE_PLAIN,
        "run",
        "--data-dir",
        str(directory),
        "--mode",
        "models",
        *flags,
    ]
    with out.open("w") as stdout, directory.with_suffix(".log").open("w") as log:
        process = subprocess.Popen(words, env=environment(), stdout=stdout, stderr=log)
    try:
        wait_for(lambda: out.read_text().endswith("\n"), "the daemon's line")
        yield out.read_text()
    finally:
        process.kill()
        process.wait()


def status(directory: Path) -> dict[str, Any]:
    return ask(directory, {"do": "status"})


def wire(address: str) -> None:
    assert shell(
        "ip link add home type veth peer name router && ip link set router up && ip link set home "
        "up"
    )
    assert shell(f"ip address add {address} dev home {'nodad' if ':' in address else ''}")


def drop_packets_above(size: int) -> None:
    """Make loopback behave like an Ethernet that silently drops larger packets."""
    rule = (
        f"table ip hole {{ chain in {{ type filter hook input priority 0; meta length > {size} "
        "drop; }; }"
    )
    if not shell(f"ip link set lo mtu 1500 gso_max_segs 1 && echo '{rule}' | nft -f -"):
        pytest.skip("no packet filter (nft) can be set up here")


@pytest.mark.third_party
@in_namespace
async def test_transfers_pass_a_path_that_drops_packets_above_1280_bytes() -> None:
    wire("10.7.0.1/24")
    drop_packets_above(1280)
    world = Relays()
    try:
        ann = await world.add(1, ["/ip4/10.7.0.1/tcp/0"])
        bob = await world.add(2)
        bob.transport.dial(None, ann.transport.addresses)
        await ann.next(PeerUp)
        await bob.next(PeerUp)
        await send_chunks(ann, bob, 4)
        await send_chunks(bob, ann, 4)
    finally:
        await world.close()


@pytest.mark.third_party
@in_namespace
def test_nodes_with_ipv6_only_meet_also_after_a_restart(tmp_path: Path) -> None:
    wire("2001:db8::5/64")
    assert shell("ip address add 172.17.0.1/16 dev router")  # unreachable Docker bridge
    with daemon(tmp_path / "a") as line:
        announced = status(tmp_path / "a")["addresses"]
        assert announced[0].startswith("/ip6/2001:db8::5/")
    with daemon(tmp_path / "a"), daemon(tmp_path / "b", "--join", line):
        assert status(tmp_path / "a")["addresses"] == announced
        wait_for(lambda: status(tmp_path / "b")["peers"], "a link")


@pytest.mark.third_party
@in_namespace
def test_resolves_local_name_and_reports_undialable_address(tmp_path: Path) -> None:
    wire("172.17.0.2/16")
    others = [
        f"/dns4/nobody.invalid/tcp/4001/p2p/{NOBODY}",
        f"/ip4/172.17.0.2/tcp/4002/p2p/{SOMEBODY}",
    ]
    with (
        daemon(
            tmp_path / "a",
            "--listen",
            "/ip4/0.0.0.0/tcp/4001",
            "--set",
            "announce=/dns/localhost/tcp/4001",
        ) as line,
        daemon(
            tmp_path / "b",
            "--listen",
            "/ip4/0.0.0.0/tcp/4002",
            "--join",
            line,
            *(f"--join={target}" for target in others),
        ),
    ):
        wait_for(
            lambda: len((seen := status(tmp_path / "b"))["refusals"]) == 2 and seen["peers"],
            "a link and two reasons",
        )
        dials = status(tmp_path / "b")["failed_dials"]
    log = (tmp_path / "b.log").read_text()
    assert log.count("can't be resolved here") == log.count("this node's own address too") == 1
    assert "PEER_FAULT" not in log, "no peer is at fault"
    assert {dial["address"]: dial["reason"] for dial in dials} == {
        others[0]: LinkFailure.UNRESOLVED_NAME,
        others[1]: LinkFailure.OWN_ADDRESS,
    }


@pytest.mark.realtime
async def test_system_sleep_is_detected(monkeypatch: pytest.MonkeyPatch) -> None:
    slept = [0.0]
    clock = suspension._clock
    monkeypatch.setattr(suspension, "_clock", lambda: clock() + slept[0])
    monkeypatch.setattr(suspension, "CLOCK_CHECK_INTERVAL_S", 0.01)
    woken = asyncio.create_task(suspension.until_woken())
    await asyncio.sleep(0)
    slept[0] = 3600.0
    assert await woken == pytest.approx(3600.0, abs=10.0)
