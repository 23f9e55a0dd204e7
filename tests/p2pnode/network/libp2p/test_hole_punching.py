"""NAT traversal between network namespaces (`tests/support/nat_lab.py`).

Real daemons exchange models through a public relay of another swarm, and then directly after hole
punching. If the routers map each destination to a different port, hole punching fails and the link
stays relayed. The tests are skipped without the necessary privileges.
"""

from __future__ import annotations

import json
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest

from p2pnode.monitoring.client import ask
from p2pnode.protocols.wire.messages import CIRCUIT
from tests.support.nat_lab import CONE, PUBLIC, SYMMETRIC, Lab, Place, lab, why_not
from tests.support.processes import P2PNODE_PLAIN, ROOT, environment
from tests.support.waiting import COME_S, wait_for

WHY_NOT = why_not()
needs_rights = pytest.mark.skipif(bool(WHY_NOT), reason=WHY_NOT)
LISTEN = "/ip4/0.0.0.0/tcp/4001"
QUIET = ("--set", "mdns=false", "--set", "upnp=false")
BUSY = (
    "--set",
    "mode=models",
    "--set",
    "cycle_s=0.1",
    "--set",
    "threads=1",
    "--set",
    "evaluate_alone=false",
)


Fits = Callable[[dict[str, Any]], bool]


class Program:
    """A process in a network namespace that prints JSON lines on stdout."""

    def __init__(self, stack: ExitStack, place: Place, command: tuple[str, ...], log: Path) -> None:
        self.output: list[dict[str, Any]] = []
        self._news = threading.Condition()
        with log.open("w") as errors:
            self.process = subprocess.Popen(
                place.inside(command),
                cwd=ROOT,
                env=environment(),
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=errors,
                text=True,
            )
        stack.callback(self._end)
        self._reader = threading.Thread(target=self._read, daemon=True)
        self._reader.start()

    def _read(self) -> None:
        assert self.process.stdout is not None
        for line in self.process.stdout:
            with self._news:
                self.output.append(json.loads(line))
                self._news.notify_all()

    def send(self, line: str) -> None:
        assert self.process.stdin is not None
        self.process.stdin.write(line + "\n")
        self.process.stdin.flush()

    def expect(
        self, fits: Callable[[dict[str, Any]], bool], seconds: float = COME_S
    ) -> dict[str, Any]:
        """Return the first matching line of output."""
        with self._news:
            assert self._news.wait_for(lambda: any(map(fits, self.output)), seconds), self.output
            return next(filter(fits, self.output))

    def _end(self) -> None:
        self.process.terminate()
        try:
            self.process.wait(COME_S)
        except subprocess.TimeoutExpired:
            self.process.kill()
            self.process.wait()
        self._reader.join()
        for pipe in (self.process.stdin, self.process.stdout):
            if pipe is not None:
                pipe.close()


class Here(Place):
    """The local machine, for users without the privileges to create a namespace."""

    def inside(self, command: Sequence[str]) -> list[str]:
        return list(command)


class Town:
    """A NAT lab and the programs that run in it."""

    def __init__(self, made: Lab, stack: ExitStack, directory: Path) -> None:
        self.lab = made
        self._stack = stack
        self._directory = directory

    def peer(self, number: int, place: Place, *arguments: str) -> Program:
        """Start a bare transport, and wait until it reports that it is ready."""
        command = (sys.executable, "-m", "tests.support.nat_peer", str(number), *arguments)
        return Program(self._stack, place, command, self._directory / f"{number}.log")

    def relays(self, count: int) -> list[str]:
        """Start public relays, and return them with their addresses."""
        made = [
            self.peer(9 - i, self.lab.public, f"/ip4/{PUBLIC}/tcp/{4001 + i}", "relay")
            for i in range(count)
        ]
        return [ready(program)[0] for program in made]

    def daemon(
        self, name: str, place: Place, *arguments: str, program: Sequence[str] = P2PNODE_PLAIN
    ) -> dict[str, Any]:
        """Start a real daemon, and return it with its startup output."""
        command = (
            *program,
            "run",
            "--json",
            "--data-dir",
            str(self._directory / name),
            *QUIET,
            *BUSY,
            *arguments,
        )
        return Program(self._stack, place, command, self._directory / f"{name}.log").expect(
            lambda record: "peer_id" in record
        )

    def status(self, name: str) -> dict[str, Any]:
        """Return the daemon's status."""
        return ask(self._directory / name, {"do": "status"})


@pytest.fixture
def town(tmp_path: Path) -> Iterator[Town]:
    with lab() as made, ExitStack() as stack:
        yield Town(made, stack, tmp_path)


def ready(program: Program) -> list[str]:
    """Wait until the program is ready, and return its addresses."""
    return list(program.expect(lambda record: record["event"] == "ready")["addresses"])


def through(program: Program) -> str:
    """Return the program's relayed address."""
    return next(address for address in ready(program) if CIRCUIT in address)


def ups_and_downs(program: Program) -> list[str]:
    return [record["event"] for record in program.output if record["event"] in ("up", "down")]


def links(status: dict[str, Any]) -> list[str]:
    return ["relayed" if CIRCUIT in peer["address"] else "direct" for peer in status["peer_list"]]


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
