"""Partitions four daemons into halves. After healing, they must reconnect and merge models.

Each daemon has a network namespace. Another namespace holds two bridges and the trunk between them.
Namespaces live as long as the processes that hold them, and need the same privileges as
`tests.support.nat_lab`. A trunk that is down drops packets silently, like a failed radio link. The
idea is from Jepsen.
"""

from __future__ import annotations

import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from tests.soak import daemon as soak
from tests.soak.counts import Outcome, quantile
from tests.soak.daemon import Daemon, SoakError, Status
from tests.soak.swarm import SETTINGS, learns_and_merges, linked, troubles
from tests.support.nat_lab import Place as Namespace
from tests.support.nat_lab import namespace

PARTITION = "namespace partition"
SIDES = ("left", "left", "right", "right")
# Time for silent links to be declared dead. A ping and its retries take 20 seconds.
APART_S_MAX = 90.0
TOGETHER_S_MAX = 150.0  # backoff delays reach a minute
PORT = 4001


@dataclass(slots=True)
class Village:
    """Network namespaces in two halves."""

    hub: Namespace
    homes: list[Namespace]

    def cut(self) -> None:
        """Drop all packets between the halves."""
        self.hub.run("ip", "link", "set", "trunk", "down")

    def fix(self) -> None:
        """Reconnect the halves."""
        self.hub.run("ip", "link", "set", "trunk", "up")


@contextmanager
def village() -> Iterator[Village]:
    """Create a connected namespace for each of `SIDES`."""
    with ExitStack() as stack:
        hub = stack.enter_context(namespace("hub", ""))
        for side in ("left", "right"):
            hub.run("ip", "link", "add", side, "type", "bridge")
            hub.run("ip", "link", "set", side, "up")
        hub.run("ip", "link", "add", "trunk", "type", "veth", "peer", "name", "knurt")
        for end, side in (("trunk", "left"), ("knurt", "right")):
            hub.run("ip", "link", "set", end, "master", side, "up")
        homes = []
        for number, side in enumerate(SIDES, 1):
            home = stack.enter_context(namespace(f"home {number}", f"10.77.0.{number}"))
            near = f"home{number}"
            hub.run(
                "ip",
                "link",
                "add",
                near,
                "type",
                "veth",
                "peer",
                "name",
                "out",
                "netns",
                str(home.pid),
            )
            hub.run("ip", "link", "set", near, "master", side, "up")
            home.run("ip", "address", "add", f"{home.address}/24", "dev", "out")
            home.run("ip", "link", "set", "out", "up")
            homes.append(home)
        yield Village(hub, homes)


@dataclass(slots=True)
class Villagers:
    """The daemon in each namespace. `peers` holds their ids."""

    village: Village
    daemons: list[Daemon]
    peers: list[str]

    def cut(self) -> None:
        """Partition the network, and wait until every daemon has noticed."""
        self.village.cut()
        for number, member in enumerate(self.daemons):
            _linked_only_to(member, self.of_side(SIDES[number]) - {self.peers[number]})

    def fix(self) -> None:
        """Heal the partition, and wait until all daemons are linked."""
        self.village.fix()
        for member, peer in zip(self.daemons, self.peers, strict=True):
            _linked_to(member, set(self.peers) - {peer})

    def of_side(self, side: str) -> set[str]:
        """The peer ids of a half."""
        return {peer for peer, where in zip(self.peers, SIDES, strict=True) if where == side}


@contextmanager
def villagers(directory: Path, **settings: Any) -> Iterator[Villagers]:
    """Start fully linked daemons. The first creates the swarm."""
    with village() as made, ExitStack() as stack:
        daemons = [
            _daemon(directory, home, number, settings) for number, home in enumerate(made.homes)
        ]
        for member in daemons:
            stack.callback(member.close)
        daemons[0].start()
        invitation = daemons[0].ready()["join"]
        for member in daemons[1:]:
            member.settings["join"] = invitation
            member.start()
        peers = [
            daemons[0].status()["peer_id"],
            *(member.ready()["peer_id"] for member in daemons[1:]),
        ]
        all_of_them = Villagers(made, daemons, peers)
        all_of_them.fix()
        yield all_of_them


def apart(directory: Path, outcome: Outcome, times: int = 1, **settings: Any) -> Outcome:
    """Partition and heal the swarm `times` times."""
    apart_s: list[float] = []
    together_s: list[float] = []
    with villagers(directory, **settings) as made:
        _all_learn(made)
        for _ in range(times):
            try:
                _partition(made, apart_s, together_s)
                wrong = [
                    f"{member.name}: {trouble}"
                    for member in made.daemons
                    for trouble in troubles(member.said())
                ]
                outcome.tried(PARTITION, "; ".join(wrong))
            except SoakError as error:
                made.village.fix()
                outcome.tried(PARTITION, str(error))
    outcome.figures |= {
        "partitions": times,
        "noticed_s_max": quantile(apart_s, 1.0),
        "one_again_and_merged_s_max": quantile(together_s, 1.0),
    }
    return outcome


def _daemon(directory: Path, home: Namespace, number: int, settings: dict[str, Any]) -> Daemon:
    where = {"listen": f"/ip4/{home.address}/tcp/{PORT}", "shard_index": number}
    name = f"{SIDES[number]}{number}"
    return Daemon(
        directory / name,
        {**SETTINGS, **settings, **where},
        directory / f"{name}.log",
        soak.Place(tuple(home.inside(()))),
    )


def _partition(made: Villagers, apart_s: list[float], together_s: list[float]) -> None:
    """Partition, let both halves learn, heal, and wait for recovery. Raises SoakError."""
    began = time.monotonic()
    made.cut()
    apart_s.append(time.monotonic() - began)
    _all_learn(made)
    began = time.monotonic()
    made.fix()
    for number, member in enumerate(made.daemons):
        _merges_from(member, set(made.peers) - made.of_side(SIDES[number]), began)
    together_s.append(time.monotonic() - began)


def _all_learn(made: Villagers) -> None:
    for member in made.daemons:
        learns_and_merges(member, soak.UNTIL_S_MAX)


def _linked_only_to(member: Daemon, same_side: set[str]) -> None:
    member.until(
        lambda status: linked(status) == same_side, "links to its own half only", APART_S_MAX
    )


def _linked_to(member: Daemon, others: set[str]) -> None:
    member.until(
        lambda status: others <= linked(status),
        f"links to all {len(others)} others",
        TOGETHER_S_MAX,
    )


def _merges_from(member: Daemon, other_side: set[str], since: float) -> None:
    """Wait until `member` has merged a model received from the other half after `since`."""

    def merged(status: Status) -> bool:
        ago = [row["last_merged_s"] for row in status["peer_list"] if row["peer_id"] in other_side]
        return any(seconds is not None and seconds < time.monotonic() - since for seconds in ago)

    member.until(merged, "a merge with a model of the other half", TOGETHER_S_MAX)
