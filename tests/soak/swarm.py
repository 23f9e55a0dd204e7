"""A swarm of real daemons on loopback. One creates it, and the others join by invitation.

All processes end with the block. The daemon named `observer` keeps a journal and is never killed.
"""

from __future__ import annotations

import re
import sys
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from p2pnode.monitoring.client import ask
from p2pnode.node.reporting.log_handler import CONTINUATION
from tests.soak.daemon import CHECKPOINT_EVERY, LAUNCH, TASK, Daemon, Status
from tests.soak.observer import Journal
from tests.support.daemons import close_all

LOOPBACK = "/ip4/127.0.0.1/tcp/0"
SETTINGS: dict[str, Any] = {
    "mode": "models",  # the observer checks the sequence numbers of offers
    "task": TASK,
    "threads": 1,
    "listen": LOOPBACK,
    "local_steps": 5,
    "cycle_s": 0.1,  # five daemons share two CPUs
    "fan_out": 8,  # Every node is offered every model, the observer too.
    CHECKPOINT_EVERY: 0.5,
    "evaluate_every_s": 5,
    "shard_count": 16,
}
SMALL_LEDGER = (sys.executable, "-m", "tests.soak.small_ledger")
_WRONG = re.compile(
    r"Traceback|never awaited|Task exception|\bCRITICAL\b|the core failed"
    r"|a background task of the node failed"
)


@dataclass
class Swarm:
    """Connected daemons. `directory` contains all their data directories and logs."""

    directory: Path
    victims: list[Daemon]
    observer: Daemon
    journal: Journal
    peers: dict[str, str] = field(default_factory=dict)  # peer ids by name

    @property
    def all(self) -> list[Daemon]:
        return [*self.victims, self.observer]

    def others(self, member: Daemon) -> list[Daemon]:
        return [daemon for daemon in self.all if daemon is not member]

    def connected(self, seconds: float) -> None:
        """Wait until every daemon is linked to all others."""
        for member in self.all:
            self.linked_to_all(member, seconds)

    def linked_to_all(self, member: Daemon, seconds: float) -> Status:
        """Wait until a daemon is linked to all others."""
        ids = {self.peers[other.name] for other in self.others(member)}
        return member.until(
            lambda status: ids <= linked(status), f"links to all {len(ids)} others", seconds
        )

    def learning(self, seconds: float) -> None:
        """Wait until every daemon has trained and merged again."""
        for member in self.all:
            learns_and_merges(member, seconds)

    def agree(self, seconds: float) -> None:
        """Pause training, and wait until all daemons have the same ledger and shared model."""
        for member in self.all:
            ask(member.directory, {"do": "pause"})

        def has_one_model(_: Status) -> bool:
            statuses = [member.status() for member in self.all]
            digests = {(status["ledger_digest"], status["state_digest"]) for status in statuses}
            return len(digests) == 1 and all(status["ledger"]["settled"] for status in statuses)

        self.observer.until(has_one_model, "the same model as all others", seconds)

    def wrong(self) -> list[str]:
        """Return the log lines that no injected fault explains."""
        return [
            f"{member.name}: {trouble}"
            for member in self.all
            for trouble in troubles(member.said())
        ]

    def errors(self) -> list[str]:
        """Return the daemons that have counted unexpected exceptions."""
        return [
            f"{member.name} counts {n} errors"
            for member in self.all
            if member.running and (n := member.status()["errors"])
        ]


def troubles(log: str) -> list[str]:
    """Return unexpected log lines. A traceback is represented by its last line."""
    lines = [line.removeprefix(CONTINUATION) for line in log.splitlines()]
    found = []
    for number, line in enumerate(lines):
        if line.startswith("Traceback"):
            found.append(
                next((last for last in lines[number + 1 :] if not last.startswith(" ")), line)
            )
        elif _WRONG.search(line):
            found.append(line)
    return found


def learns_and_merges(member: Daemon, seconds: float) -> Status:
    """Wait until a daemon has trained and merged again."""
    was = member.status()

    def more(status: Status) -> bool:
        return bool(status["steps"] > was["steps"] and status["merges"] > was["merges"])

    return member.until(more, "more steps and merges", seconds)


def linked(status: Status) -> set[str]:
    """Return the connected peers."""
    return {row["peer_id"] for row in status["peer_list"] if row["active"]}


@contextmanager
def swarm(
    directory: Path,
    victims: int,
    more: Mapping[str, Mapping[str, Any]] | None = None,
    **settings: Any,
) -> Iterator[Swarm]:
    """Start `victims` daemons and the observer, and wait until they are connected.

    `more` holds extra settings by daemon name.
    """
    names = [f"victim{i}" for i in range(victims)]
    common = {**SETTINGS, **settings}

    victim_program = SMALL_LEDGER if common["mode"] == "sparse" else LAUNCH

    def make(name: str, index: int, program: tuple[str, ...] = victim_program) -> Daemon:
        own = {**common, "shard_index": index, **(more or {}).get(name, {})}
        return Daemon(directory / name, own, directory / f"{name}.log", program=program)

    journal = directory / "journal.jsonl"
    observer = make("observer", 0, (sys.executable, "-m", "tests.soak.observer", str(journal)))
    made = Swarm(
        directory, [make(name, i + 1) for i, name in enumerate(names)], observer, Journal(journal)
    )
    try:
        observer.start()
        invitation = observer.ready()["join"]
        for member in made.victims:
            member.settings["join"] = invitation
            member.start()
        for member in made.victims:
            member.ready()
        made.peers = {member.name: member.status()["peer_id"] for member in made.all}
        made.connected(60.0)
        for member in made.victims:
            del member.settings["join"]  # a member reconnects from its saved peers
        yield made
    finally:
        close_all(made.all)
