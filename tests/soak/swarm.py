"""Daemons that run the real command, and the conditions that a healthy swarm of them meets."""

import re
import sys
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path
from typing import Any

from p2pnode.config.config import config_key
from p2pnode.monitoring.client import ask
from tests.soak.journal import Journal
from tests.support.daemons import Daemon
from tests.support.processes import PLAIN
from tests.support.waiting import wait_for

SETTINGS: dict[str, Any] = {
    "task": "tests.soak.task:make_task",
    "listen": "/ip4/127.0.0.1/tcp/0",
    "cycle_s": 0.25,
    "evaluate_every_s": 5,
    "shard_count": 16,
    "on_plateau": "continue",
}
MODE_SETTINGS: dict[str, dict[str, Any]] = {
    # Every node is offered every model, the observer too.
    "models": {"trainer": PLAIN, "local_steps": 5, "fan_out": 8},
    "sparse": {},
}
RECONNECT_S_MAX = 150.0  # Backoff delays reach a minute, and the machine may be busy.
UNEXPECTED = re.compile(
    r"Traceback|never awaited|Task exception|\bCRITICAL\b|the core failed"
    r"|a background task of the node failed"
)


class Member(Daemon):
    """A daemon that runs `p2pnode run`. `prefix` is a command that enters its namespace."""

    def __init__(
        self,
        directory: Path,
        mode: str,
        *,
        prefix: Sequence[str] = (),
        journal: str = "",
        **settings: Any,
    ) -> None:
        self._prefix = prefix
        self._journal = journal
        super().__init__(directory, mode=mode, **SETTINGS | MODE_SETTINGS[mode] | settings)

    def _command(self) -> list[str]:
        launch = [sys.executable, "-m", "tests.soak.launch", self._trainer, self._journal]
        settings = dict(self.settings)
        flags = ["--json", "--data-dir", settings.pop("data_dir")]
        for key, value in settings.items():
            flags += ["--set", f"{config_key(key)}={value}"]
        return [*self._prefix, *launch, "run", *flags]

    @cached_property
    def peer_id(self) -> str:
        """The identity at the first start."""
        return str(self.status()["peer_id"])

    def links(self) -> set[str]:
        return {row["peer_id"] for row in self.status()["peer_list"] if row["active"]}

    def wait_for_more(self, counter: str, *, count: int = 1) -> None:
        target = self.status()[counter] + count
        self.until(lambda status: status[counter] >= target)


@dataclass(frozen=True)
class Swarm:
    """Connected daemons. The first is the observer, which keeps the journal and is never killed."""

    members: list[Member]
    journal: Journal

    def wait_for_links(self, *, timeout_s: float = RECONNECT_S_MAX) -> None:
        """Wait until each member is linked to exactly the other members."""
        peer_ids = {member.peer_id for member in self.members}

        def is_complete() -> bool:
            return all(member.links() == peer_ids - {member.peer_id} for member in self.members)

        wait_for(is_complete, "a complete set of links", timeout_s=timeout_s)

    def wait_for_learning(self) -> None:
        before = [member.status() for member in self.members]

        def has_learned() -> bool:
            pairs = zip(before, (member.status() for member in self.members), strict=True)
            return all(new[key] > old[key] for old, new in pairs for key in ("steps", "merges"))

        wait_for(has_learned, "more steps and merges")

    def settle(self) -> list[dict[str, Any]]:
        """Pause until all members have one ledger and model, and return their statuses then."""
        statuses: list[dict[str, Any]] = []

        def has_one_model() -> bool:
            statuses[:] = [member.status() for member in self.members]
            digests = {(status["ledger_digest"], status["state_digest"]) for status in statuses}
            return len(digests) == 1 and all(status["ledger"]["settled"] for status in statuses)

        for member in self.members:
            ask(member.directory, {"do": "pause"})
        wait_for(has_one_model, "one model", timeout_s=RECONNECT_S_MAX)
        assert not any(status["ledger"]["diverged"] for status in statuses), statuses
        for member in self.members:
            ask(member.directory, {"do": "resume"})
        return statuses

    def check_logs(self) -> None:
        for member in self.members:
            log = member.log.read_text()
            assert not UNEXPECTED.search(log), log
            assert not member.status()["errors"], log


@contextmanager
def start_swarm(directory: Path, mode: str, settings: Sequence[dict[str, Any]]) -> Iterator[Swarm]:
    """Start a member for each item of `settings`, and wait until all are linked."""
    journal = Journal(directory / "journal.jsonl")
    with ExitStack() as stack:

        def start(index: int, **more: Any) -> Member:
            path = directory / f"member{index}"
            member = Member(path, mode, shard_index=index, **settings[index] | more)
            return stack.enter_context(closing(member))

        observer = start(0, journal=str(journal.path))
        invitation = observer.wait_ready()
        guests = [start(index, join=invitation) for index in range(1, len(settings))]
        for guest in guests:
            guest.wait_ready()
            del guest.settings["join"]  # After a restart, it must find its saved peers.
        swarm = Swarm([observer, *guests], journal)
        swarm.wait_for_links()
        yield swarm
