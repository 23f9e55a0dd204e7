"""NAT traversal between network namespaces (`tests/support/nat_lab.py`).

Real daemons exchange models through a public relay of another swarm, and then directly after hole
punching. If the routers map each destination to a different port, hole punching fails and the link
stays relayed. The tests are skipped without the necessary privileges.
"""

import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest

from p2pnode.protocols.wire.messages import CIRCUIT
from tests.support.nat_lab import CONE, PUBLIC, SYMMETRIC, Lab, Place, lab
from tests.support.nat_town import (
    LISTEN,
    WHY_NOT,
    Program,
    Town,
    links,
    needs_rights,
    ready,
    through,
)
from tests.support.waiting import wait_for

Fits = Callable[[dict[str, Any]], bool]


class Here(Place):
    """The local machine, for users without the privileges to create a namespace."""

    def inside(self, command: Sequence[str]) -> list[str]:
        return list(command)


@pytest.fixture
def town(tmp_path: Path) -> Iterator[Town]:
    with lab() as made, ExitStack() as stack:
        yield Town(made, stack, tmp_path)


def ups_and_downs(program: Program) -> list[str]:
    return [record["event"] for record in program.output if record["event"] in ("up", "down")]


def meet(
    town: Town, relay: Place, alice: Place, bob: Place, at: str, *more: str
) -> Callable[[Fits], None]:
    """Start two daemons that share only an invitation, and a relay of another swarm.

    Waits until both daemons meet the condition.
    """
    public = town.daemon("relay", relay, "--relay", "--listen", at, "--set", "swarm=another")
    via = ("--via", public["addresses"][0], "--shard-count", "2", *more)
    first = town.daemon("first", alice, *via)
    assert CIRCUIT in first["addresses"][0], "known at startup, so that the invitation includes it"
    town.daemon("second", bob, *via, "--shard-index", "1", "--join", first["join"])

    def until(fits: Fits) -> None:
        wait_for(
            lambda: all(fits(town.status(name)) for name in ("first", "second")),
            "what both should be",
        )

    return until


@pytest.mark.third_party
@needs_rights
def test_daemons_behind_two_nats_upgrade_to_direct_link(town: Town) -> None:
    homes = town.lab.home(CONE), town.lab.home(CONE)
    until = meet(town, town.lab.public, *homes, f"/ip4/{PUBLIC}/tcp/4001", "--listen", LISTEN)
    until(lambda status: status["merges"] > 0)
    until(lambda status: links(status) == ["direct"])
    merges = max(town.status(name)["merges"] for name in ("first", "second"))
    until(lambda status: status["merges"] > merges)


@pytest.mark.long
@pytest.mark.skipif(not WHY_NOT, reason="the namespaces show more")
def test_daemons_exchange_models_through_loopback_relay(
    tmp_path: Path,
) -> None:
    with ExitStack() as stack:
        here = Here("here", "127.0.0.1", 0)
        unreachable = ("--listen", "/ip4/127.0.0.1/tcp/0", "--set", "announce=/ip4/127.0.0.1/tcp/1")
        until = meet(
            Town(Lab(here, stack), stack, tmp_path),
            here,
            here,
            here,
            "/ip4/127.0.0.1/tcp/0",
            *unreachable,
        )
        until(lambda status: status["merges"] > 0 and links(status) == ["relayed"])


@pytest.mark.third_party
@needs_rights
def test_symmetric_nat_stays_relayed(town: Town) -> None:
    """A reachable node is also dialed back through it."""
    relays = town.relays(2)
    alice = town.peer(1, town.lab.home(SYMMETRIC), LISTEN, *relays)
    bob = town.peer(2, town.lab.home(CONE), LISTEN, *relays)
    ready(alice)
    alice.send(f"dial {through(bob)}")
    up = alice.expect(lambda record: record["event"] == "up")
    assert up["relayed"]
    time.sleep(1.0)  # for peers that want to punch a hole
    alice.send(f"send {up['peer']} 8")

    def all_came() -> bool:
        bob.send("status")
        return any(
            sum(record["frames"].values()) == 8
            for record in bob.output
            if record["event"] == "status"
        )

    def mapping_is_reported() -> bool:
        alice.send("status")
        states = [
            (record["reachability"], record["mapping"])
            for record in alice.output
            if record["event"] == "status"
        ]
        return ("private", "differs") in states

    wait_for(all_came, "what was sent")
    wait_for(mapping_is_reported, "what relays say of our router")
    assert ups_and_downs(alice) == ["up"]

    open_ = town.peer(3, town.lab.public, f"/ip4/{PUBLIC}/tcp/4003", relays[0])
    assert not any(CIRCUIT in address for address in ready(open_)), "it is public"
    open_.send(f"dial {through(alice)}")
    open_.expect(lambda record: record["event"] == "up" and record["relayed"])
    for each in (open_, alice):
        each.expect(lambda record: record["event"] == "up" and not record["relayed"])
    assert ups_and_downs(open_) == ["up", "down", "up"]
    assert ups_and_downs(alice) == ["up", "up", "down", "up"]
