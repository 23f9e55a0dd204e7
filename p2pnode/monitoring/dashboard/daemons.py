"""Reads running nodes for the page: their status over the control sockets, and their histories.

Owns the choice of data directories, and the requests that the page may make to a node. Works
through the control socket alone, as `p2pnode status` does: a user who may not open the socket sees
nothing here. A node that doesn't answer keeps its last picture for a while.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import Any

from p2pnode.errors import ConfigError, ControlError, NotRunning
from p2pnode.monitoring.client import ask_async, fetch_status_async
from p2pnode.monitoring.dashboard.frames import build_frame
from p2pnode.monitoring.dashboard.server import Document, Feed
from p2pnode.monitoring.history import Reader, Row, directories_with, moved
from p2pnode.monitoring.status import NodeState, NodeStatus
from p2pnode.storage.directory import KEY_FILE, SOCKET_FILE

ANSWER_S_MAX = 2.0  # for a status: a node that is busy for longer is asked again at the next look
DIRECTORIES_MAX = 256  # nodes of one machine
EVENTS_MAX = 50  # merges sent to a new page; the curves have all tests
SHOWN = (
    "time",
    "event",
    "id",
    "age",
    "steps",
    "metrics",
    "alone",
    "train_loss",
    "test_loss",
    "from",
    "reason",
)
SILENT_MAX = 5  # looks without an answer, after which the node counts as gone


class Daemons:
    """Source of the picture of running nodes, given by their data directories (a `Source`)."""

    def __init__(self, directories: Sequence[Path]) -> None:
        self.feed = Feed({"kind": "nodes"})
        self._histories = {directory: Reader(directory) for directory in directories}
        self._statuses: dict[Path, NodeStatus | None] = {}
        self._silent = dict.fromkeys(directories, 0)
        # The last status in each node's history, for when the node doesn't run.
        self._before: dict[Path, NodeStatus] = {}
        self._first = True

    async def look(self) -> None:
        """Ask all nodes at once, and read the new rows of their histories."""
        rows = await asyncio.to_thread(self._new_rows)
        await asyncio.gather(*map(self._ask, self._histories))
        self.feed.add(rows)
        self.feed.show({"time": round(time.time(), 1), **build_frame(self._statuses)})

    async def _ask(self, directory: Path) -> None:
        try:
            self._statuses[directory] = await fetch_status_async(directory, ANSWER_S_MAX)
            self._silent[directory] = 0
        except NotRunning:
            self._statuses[directory] = self._before.get(directory)
        except (ControlError, TimeoutError):
            self._silent[directory] += 1
            if self._silent[directory] > SILENT_MAX:
                self._statuses[directory] = self._before.get(directory)

    def _new_rows(self) -> list[Row]:
        """Return the new rows of all histories, sorted by time; at first all tests, and the last of
        the other events.
        """
        found: list[Row] = []
        for directory, history in self._histories.items():
            rows = history.new()
            if tests := [row for row in rows if row["event"] == "test"]:
                self._before[directory] = _status_from_history(tests[-1])
            found += (
                tests + [row for row in rows if row["event"] != "test"][-EVENTS_MAX:]
                if self._first
                else rows
            )
        self._first = False
        found.sort(key=lambda row: row["time"])
        return [
            {key: row.get(key) for key in SHOWN} | {"bytes": moved(row) or None}
            for row in found
            if row["event"] != "exchange"
        ]

    async def act(self, request: Document) -> dict[str, Any]:
        """Send a request to one node; pause and resume go to all nodes where none is named.

        Raises ConfigError.
        """
        directories = [
            directory
            for directory, status in self._statuses.items()
            if status
            and status.state is not NodeState.STOPPED
            and request.get("node") in (None, status.peer_id)
        ]
        if not directories:
            raise ConfigError("that node doesn't run on this machine")
        if request["do"] == "invite":
            del directories[1:]
        try:
            answers = [
                await ask_async(directory, {"do": request["do"]}, ANSWER_S_MAX)
                for directory in directories
            ]
        except (ControlError, NotRunning) as error:
            raise ConfigError(str(error)) from None
        return answers[0]


def _status_from_history(row: Row) -> NodeStatus:
    """Return the status of a stopped node, given its last evaluation."""
    metric, value = next(iter(row.get("metrics", {}).items()), (None, None))
    return NodeStatus(
        state=NodeState.STOPPED,
        peer_id=row.get("id"),
        name=row.get("name", ""),
        age=row.get("age", 0),
        steps=row.get("steps", 0),
        merges=row.get("merges", 0),
        test_loss=row.get("test_loss"),
        metric=metric,
        test_metric=value,
        test_accuracy=value if metric == "accuracy" else None,
    )


def find_directories(given: Iterable[Path]) -> list[Path]:
    """Return the data directories among `given` and inside them, such as the nodes of
    `p2pnode demo --keep`.

    Raises ConfigError.
    """
    refusal = (
        "is no data directory of a node, nor has any; name one that `p2pnode run` or `init` has "
        "made"
    )
    return list(dict.fromkeys(directories_with((KEY_FILE, SOCKET_FILE), given, refusal)))[
        :DIRECTORIES_MAX
    ]
