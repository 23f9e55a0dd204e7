"""Real daemons behind NAT meet through Kubo daemons (`tests/support/kubo.py`).

The public network itself is never contacted. `pytest -s` prints the times to connect.
"""

import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest

from p2pnode.config.addresses import PUBLIC_NETWORK
from p2pnode.config.invitation import decode
from p2pnode.status.alerts import AlertCode
from p2pnode.status.link_failures import LinkFailure
from p2pnode.storage.directory import METADATA_FILE
from tests.support import kubo, nat_lab
from tests.support.nat_lab import CONE, SYMMETRIC, Place
from tests.support.nat_town import LISTEN, Town, links, through
from tests.support.processes import P2PNODE, P2PNODE_PLAIN
from tests.support.runs import run_directory
from tests.support.waiting import wait_for

WHY_NOT = kubo.WHY_NOT or nat_lab.why_not()
pytestmark = [pytest.mark.third_party, pytest.mark.skipif(bool(WHY_NOT), reason=WHY_NOT)]


@dataclass(frozen=True, slots=True)
class Internet:
    """A lab with Kubo daemons, of which nodes know only the first."""

    town: Town
    servers: list[kubo.Kubo]
    directory: Path

    def start(
        self, name: str, home: Place, *arguments: str, program: Sequence[str] = P2PNODE_PLAIN
    ) -> dict[str, Any]:
        bootstrap = ("--set", f"public_bootstrap={self.servers[0].address}")
        return self.town.daemon(
            name, home, *bootstrap, "--shard-count", "2", *arguments, program=program
        )

    def announced(self, name: str) -> set[str]:
        """Wait until the node has announced two relays, and return their addresses."""

        def relays() -> set[str]:
            addresses = self.town.status(name)["nat"]["public_network"]["announced"]
            return {address.removesuffix("/p2p-circuit") for address in addresses}

        wait_for(lambda: len(relays()) == 2, f"two relays of {name}")
        return relays()

    def alerts(self, name: str) -> set[str]:
        return {alert["code"] for alert in self.town.status(name)["alerts"]}

    def dial_errors(self, name: str) -> set[str]:
        return {dial["reason"] for dial in self.town.status(name)["failed_dials"]}


@pytest.fixture
def internet(tmp_path: Path) -> Iterator[Internet]:
    with nat_lab.lab() as lab, ExitStack() as stack:
        servers = kubo.start_network(lab, stack, tmp_path, relays=4)
        yield Internet(Town(lab, stack, tmp_path), servers, tmp_path)


def test_two_homes_learn_directly_after_the_inviters_relays_changed(internet: Internet) -> None:
    town = internet.town
    learner = ("--public-network", "--mode", "models")
    invitation = internet.start("alice", town.lab.home(CONE), *learner, program=P2PNODE)["join"]
    assert PUBLIC_NETWORK in decode(invitation).addresses
    former = internet.announced("alice")
    for server in internet.servers:
        if server.address in former:
            server.stop()
    wait_for(lambda: not internet.announced("alice") & former, "other relays")
    assert not any("/ip4/46." in address for address in town.status("alice")["addresses"])

    home = town.lab.home(CONE)
    started_at = time.monotonic()
    internet.start(
        "bob", home, *learner, "--shard-index", "1", "--join", invitation, program=P2PNODE
    )
    both = ("alice", "bob")
    wait_for(lambda: all(links(town.status(name)) for name in both), "a link")
    print(f"linked {time.monotonic() - started_at:.1f} s after the guest's process started")
    assert [links(town.status(name)) for name in both] == [["direct"], ["direct"]]
    assert (run_directory(internet.directory / "bob") / METADATA_FILE).exists(), (
        "fetched through a hole"
    )

    for server in internet.servers:
        server.stop()
    merges = max(town.status(name)["merges"] for name in both)
    wait_for(lambda: all(town.status(name)["merges"] > merges + 2 for name in both), "merges")
    assert AlertCode.HOLE_PUNCH_FAILED not in internet.alerts("alice") | internet.alerts("bob")


def test_symmetric_nat_is_reported_on_both_sides_and_never_relayed(internet: Internet) -> None:
    town = internet.town
    invitation = internet.start("alice", town.lab.home(CONE), "--public-network")["join"]
    internet.announced("alice")
    home = town.lab.home(SYMMETRIC)
    internet.start("bob", home, "--public-network", "--join", invitation)

    def is_reported(name: str) -> bool:
        assert not links(town.status(name))
        return AlertCode.HOLE_PUNCH_FAILED in internet.alerts(name)

    wait_for(lambda: is_reported("alice") and is_reported("bob"), "the alerts")
    wait_for(lambda: AlertCode.SYMMETRIC_NAT in internet.alerts("bob"), "the cause")
    wait_for(lambda: LinkFailure.HOLE_PUNCH_FAILED in internet.dial_errors("bob"), "the dial")


def test_invitation_does_not_opt_a_guest_in(internet: Internet) -> None:
    town = internet.town
    invitation = internet.start("alice", town.lab.home(CONE), "--public-network")["join"]
    home = town.lab.home(CONE)
    town.daemon("bob", home, "--join", invitation)
    wait_for(lambda: LinkFailure.NEEDS_PUBLIC_NETWORK in internet.dial_errors("bob"), "the dial")
    wait_for(lambda: AlertCode.NOT_ADMITTED in internet.alerts("bob"), "the alert")
    remedies = {alert["code"]: alert["hints"][0] for alert in town.status("bob")["alerts"]}
    assert "P2PNODE_PUBLIC_NETWORK" in remedies[AlertCode.NOT_ADMITTED]
    assert town.status("bob")["nat"]["public_network"] is None
    assert not town.status("bob")["nat"]["relay_nodes"]


def test_limited_relay_in_via_only_punches_holes_even_for_simultaneous_dials(
    internet: Internet,
) -> None:
    town = internet.town
    relay = internet.servers[1].address
    alice, bob = (town.peer(number, town.lab.home(CONE), LISTEN, relay) for number in (1, 2))
    addresses = through(alice), through(bob)
    alice.send(f"dial {addresses[1]}")
    bob.send(f"dial {addresses[0]}")
    for program in (alice, bob):
        assert not program.expect(lambda record: record["event"] == "up")["relayed"]
