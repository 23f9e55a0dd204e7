"""Poll the nodes on this machine for the dashboard, and forward the user's actions to them.

Statuses come from the control sockets, so the dashboard shows nothing that `p2pnode status` would
not. A node that does not respond keeps its last status for a few polls.

A node knows only the latest report of each remote member. The reports are collected here, so that
a page that opens later can draw those members' curves.
"""

import asyncio
import time
from collections.abc import Iterable, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

from p2pnode.errors import ConfigError, ControlError, ErrorCode, NotRunning
from p2pnode.monitoring.client import ask_async, fetch_status_async
from p2pnode.monitoring.dashboard.buffer import JsonObject, StreamBuffer
from p2pnode.monitoring.dashboard.frames import build_frame
from p2pnode.monitoring.directories import directories_containing, latest_run_directory
from p2pnode.status.node import NodeState, NodeStatus
from p2pnode.storage.directory import KEY_FILE, SOCKET_FILE
from p2pnode.storage.history import HistoryReader, Row, total_bytes

REQUEST_TIMEOUT_S = 2.0  # A node that is busy for longer is asked again at the next poll.
MAX_MISSED_POLLS = 5  # After more, the node is shown as stopped.
MAX_DIRECTORIES = 256
_ROW_KEYS = (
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


class LocalNodes:
    """A `FrameSource` for the nodes in the given data directories, running or not."""

    def __init__(self, directories: Sequence[Path]) -> None:
        self.buffer = StreamBuffer({"kind": "nodes"})
        self._runs = {directory: directory for directory in directories}
        self._histories: dict[Path, HistoryReader] = {}
        self._statuses: dict[Path, NodeStatus | None] = {}
        self._stopped_statuses: dict[Path, NodeStatus] = {}  # Derived from the histories.
        self._missed_polls = dict.fromkeys(directories, 0)
        self._reports: dict[str, tuple[int, float]] = {}  # Age and value, by remote member.

    async def refresh(self) -> None:
        """Poll all nodes concurrently, and read the new rows of their histories."""
        starts_over = await asyncio.to_thread(self._follow_runs)
        rows = await asyncio.to_thread(self._read_new_rows)
        await asyncio.gather(*(self._poll(directory) for directory in self._histories))
        if starts_over:
            self.buffer.clear()
            self._reports.clear()
        frame = {"time": round(time.time(), 1), **build_frame(self._statuses)}
        self.buffer.add_rows(row for row in rows if row["event"] == "test")
        self.buffer.add_rows(self._new_remote_rows(frame))
        self.buffer.add_events([row for row in rows if row["event"] != "test"])
        self.buffer.add_frame(frame)

    async def handle_action(self, request: JsonObject) -> dict[str, Any]:
        """Forward an action to the node that it names, or else to all running nodes.

        An invitation is requested from one node only.

        Raises:
            ConfigError: No such node runs, or it refused.
        """
        directories = [
            directory
            for directory, status in self._statuses.items()
            if status is not None
            and status.state is not NodeState.STOPPED
            and request.get("node") in (None, status.peer_id)
        ]
        if not directories:
            raise ConfigError("that node doesn't run on this machine", code=ErrorCode.NOT_RUNNING)
        if request["do"] == "invite":
            directories = directories[:1]
        try:
            answers = [
                await ask_async(directory, {"do": request["do"]}, REQUEST_TIMEOUT_S)
                for directory in directories
            ]
        except (ControlError, NotRunning) as error:
            raise ConfigError(str(error), code=error.code, subject=error.subject) from None
        return answers[0]

    async def _poll(self, directory: Path) -> None:
        try:
            self._statuses[directory] = await fetch_status_async(directory, REQUEST_TIMEOUT_S)
            self._missed_polls[directory] = 0
        except NotRunning:
            self._statuses[directory] = self._stopped_statuses.get(directory)
        except ControlError, TimeoutError:
            self._missed_polls[directory] += 1
            if self._missed_polls[directory] > MAX_MISSED_POLLS:
                self._statuses[directory] = self._stopped_statuses.get(directory)

    def _follow_runs(self) -> bool:
        """Return True if all histories are read again, so that no curve joins two runs."""
        runs = dict(self._runs)
        for directory in runs:
            with suppress(ConfigError):  # The node reports a damaged record.
                runs[directory] = latest_run_directory(directory)
        if self._histories and runs == self._runs:
            return False
        self._runs = runs
        self._histories = {directory: HistoryReader(run) for directory, run in runs.items()}
        return True

    def _new_remote_rows(self, frame: JsonObject) -> list[Row]:
        """Return an evaluation row for each remote member whose report has changed."""
        local_metrics = {node.get("metric") for node in frame["nodes"] if node.get("own")}
        remote = [node for node in frame["nodes"] if "value" in node and not node.get("own")]
        members = [node for node in remote if node["metric"] in local_metrics]
        previous = self._reports
        self._reports = {member["id"]: (member["age"], member["value"]) for member in members}
        return [
            {
                "time": frame["time"] - member["ago"],
                "event": "test",
                "id": member["id"],
                "age": member["age"],
                "metrics": {member["metric"]: member["value"]},
            }
            for member in members
            if self._reports[member["id"]] != previous.get(member["id"])
        ]

    def _read_new_rows(self) -> list[Row]:
        new_rows: list[Row] = []
        for directory, history in self._histories.items():
            rows = history.read_new()
            evaluations = [row for row in rows if row["event"] == "test"]
            if evaluations:
                self._stopped_statuses[directory] = _status_from_history(evaluations[-1])
            new_rows += rows
        new_rows.sort(key=lambda row: row["time"])
        return [
            {key: row.get(key) for key in _ROW_KEYS} | {"bytes": total_bytes(row) or None}
            for row in new_rows
            if row["event"] != "exchange"
        ]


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
    """Return the data directories among `given` or directly inside them.

    Raises:
        ConfigError: One of `given` neither is nor contains a data directory.
    """
    found = directories_containing((KEY_FILE, SOCKET_FILE), given, description="node")
    return list(dict.fromkeys(found))[:MAX_DIRECTORIES]
