"""Real daemons in separate home networks behind NAT routers (`tests/support/nat_lab.py`)."""

import shutil
import socket
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest

from p2pnode.config.invitation import decode
from p2pnode.monitoring.client import ask
from p2pnode.status.alerts import AlertCode
from p2pnode.status.network import Reach
from p2pnode.status.reach import ACROSS_NETWORKS
from p2pnode.storage.lock import lock_holder
from tests.support.commands import command
from tests.support.nat_lab import CONE, HOME, PUBLIC, SYMMETRIC, Place, lab
from tests.support.nat_town import LISTEN, Town, needs_rights
from tests.support.waiting import wait_for

pytestmark = [pytest.mark.third_party, needs_rights]

SLOW = ("--set", "cycle_s=2")
WIREGUARD_PORT = "51820"


@pytest.fixture
def stack() -> Iterator[ExitStack]:
    with ExitStack() as stack:
        yield stack


@pytest.fixture
def town(stack: ExitStack, tmp_path: Path) -> Town:
    return Town(stack.enter_context(lab()), stack, tmp_path)


def invite(directory: Path) -> dict[str, Any]:
    return ask(directory, {"do": "invite"})


def stop(directory: Path) -> None:
    ask(directory, {"do": "stop"})
    wait_for(lambda: lock_holder(directory) is None, "the daemon's end")


def alert_codes(status: dict[str, Any]) -> set[str]:
    return {alert["code"] for alert in status["alerts"]}


def wait_for_link(town: Town, name: str, peer_id: str) -> None:
    def is_linked() -> bool:
        return peer_id in {link["peer_id"] for link in town.status(name)["peer_list"]}

    wait_for(is_linked, f"the link of {name}")


def test_both_sides_are_warned_across_homes_but_no_guest_in_the_same_home(
    town: Town, tmp_path: Path
) -> None:
    home = town.lab.home(CONE)
    alice = town.daemon("alice", home, *SLOW, "--listen", LISTEN)
    assert alice["reach"] == Reach.LOCAL
    assert ACROSS_NETWORKS in alice["warning"]
    assert alice["warning"] in command("invite", "--data-dir", str(tmp_path / "alice")).stderr

    far = town.daemon("far", town.lab.home(CONE), *SLOW, "--join", alice["join"])
    assert all(text in far["warning"] for text in (f"{HOME}:4001", ACROSS_NETWORKS))
    assert AlertCode.NOT_ADMITTED in alert_codes(town.status("far"))
    log = tmp_path / "far.log"
    wait_for(lambda: f"[{AlertCode.NOT_ADMITTED}]" in log.read_text(), "the warning")
    assert "learning:" not in log.read_text()

    near = town.daemon("near", home, *SLOW, "--join", alice["join"])
    wait_for_link(town, "near", alice["peer_id"])
    assert AlertCode.NOT_ADMITTED not in str(near["warning"])
    near_log = (tmp_path / "near.log").read_text()
    assert AlertCode.NOT_ADMITTED not in near_log


def test_guests_keep_the_relay_and_admit_others_while_the_inviter_is_off(
    town: Town, tmp_path: Path
) -> None:
    [relay] = town.relays(1)
    alice = town.daemon("alice", town.lab.home(CONE), *SLOW, "--via", relay)
    assert (alice["reach"], alice["warning"]) == (Reach.INTERNET, None)
    bobs_home = town.lab.home(SYMMETRIC)
    bob = town.daemon("bob", bobs_home, *SLOW, "--join", alice["join"])
    wait_for(lambda: decode(invite(tmp_path / "alice")["invitation"]).members, "bob's admission")
    wait_for(lambda: len(ask(tmp_path / "bob", {"do": "peers"})["roster"]) == 2, "bob's roster")
    invitation = invite(tmp_path / "alice")["invitation"]
    stop(tmp_path / "alice")
    stop(tmp_path / "bob")

    offline = decode(command("invite", "--data-dir", str(tmp_path / "alice")).stdout)
    assert (offline.relays, len(offline.members)) == ((relay,), 1)

    town.daemon("bob", bobs_home, *SLOW)  # With neither --join nor --via.
    assert invite(tmp_path / "bob")["relays"] == [relay]
    carol = town.daemon("carol", town.lab.home(SYMMETRIC), *SLOW, "--join", invitation)
    assert carol["warning"] is None
    wait_for_link(town, "carol", bob["peer_id"])
    wait_for(lambda: len(ask(tmp_path / "carol", {"do": "peers"})["roster"]) == 3, "the roster")


def test_inviter_is_warned_if_a_firewall_drops_packets_to_its_relay(town: Town) -> None:
    [relay] = town.relays(1)
    home = town.lab.home(CONE)
    home.run("ip", "tuntap", "add", "dev", "void", "mode", "tap")
    home.run("ip", "link", "set", "void", "arp", "off", "up")
    home.run("ip", "route", "add", PUBLIC, "dev", "void")
    home.run("sh", "-c", "echo 20 > /proc/sys/net/ipv4/tcp_syn_retries")  # Longer than any test.
    town.daemon("alice", home, *SLOW, "--via", relay)
    wait_for(lambda: AlertCode.RELAY_FAILING in alert_codes(town.status("alice")), "the alert")
    assert "--port 443" in str(town.status("alice")["alerts"])


def is_wireguard_listening(name: str) -> bool:
    """Avoids `wg`, which deletes a socket that is not listening yet, and so ends its owner."""
    with socket.socket(socket.AF_UNIX) as control:
        return control.connect_ex(f"/var/run/wireguard/{name}.sock") == 0


def start_wireguard(stack: ExitStack, place: Place, name: str, address: str, key: Path) -> str:
    """Start a WireGuard interface, and return its public key."""
    # The control socket is named after the interface, and all namespaces share its directory.
    process = subprocess.Popen(place.inside(["wireguard-go", "--foreground", name]))
    stack.callback(process.wait)
    stack.callback(process.terminate)
    wait_for(lambda: is_wireguard_listening(name), "wireguard-go")
    key.write_text(place.run("wg", "genkey"))
    place.run("wg", "set", name, "private-key", str(key), "listen-port", WIREGUARD_PORT)
    place.run("ip", "address", "add", f"{address}/24", "dev", name)
    place.run("ip", "link", "set", name, "up")
    return place.run("wg", "show", name, "public-key").strip()


@pytest.mark.skipif(
    not (shutil.which("wireguard-go") and shutil.which("wg")),
    reason="wireguard-go or wg is not installed",
)
def test_homes_meet_over_wireguard_despite_many_bridges(
    town: Town, stack: ExitStack, tmp_path: Path
) -> None:
    hub = town.lab.public
    hub_name = f"vpn{hub.pid}"
    hub_key = start_wireguard(stack, hub, hub_name, "10.8.0.1", tmp_path / "hub.key")
    homes = [town.lab.home(SYMMETRIC) for _ in range(2)]
    for number, home in enumerate(homes, start=2):
        for bridge in range(7):
            home.run("ip", "tuntap", "add", "dev", f"br-{bridge}", "mode", "tap")
            home.run("ip", "address", "add", f"172.{17 + bridge}.0.1/16", "dev", f"br-{bridge}")
            home.run("ip", "link", "set", f"br-{bridge}", "up")
        name = f"vpn{home.pid}"
        key = start_wireguard(stack, home, name, f"10.8.0.{number}", tmp_path / f"{number}.key")
        hub.run("wg", "set", hub_name, "peer", key, "allowed-ips", f"10.8.0.{number}/32")
        endpoint = ("endpoint", f"{PUBLIC}:{WIREGUARD_PORT}", "persistent-keepalive", "5")
        home.run("wg", "set", name, "peer", hub_key, "allowed-ips", "10.8.0.0/24", *endpoint)

    alice = town.daemon("alice", homes[0], *SLOW, "--listen", LISTEN)
    assert alice["reach"] == Reach.VPN
    assert "/ip4/10.8.0.2/tcp/4001" in decode(alice["join"]).addresses
    town.daemon("bob", homes[1], *SLOW, "--join", alice["join"])
    wait_for(lambda: town.status("bob")["merges"] > 0, "a merge")
    [link] = town.status("bob")["peer_list"]
    assert link["address"].startswith("/ip4/10.8.0.2/")
    assert AlertCode.NOT_ADMITTED not in (tmp_path / "bob.log").read_text()
