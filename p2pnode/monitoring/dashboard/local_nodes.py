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

from p2pnode.config.invitation import describe_terms
from p2pnode.errors import ConfigError, ControlError, ErrorCode, NotRunning, split_hints
from p2pnode.monitoring.client import ask_async, fetch_status_async
from p2pnode.monitoring.dashboard.buffer import JsonObject, StreamBuffer
from p2pnode.monitoring.dashboard.frames import Down, build_frame
from p2pnode.monitoring.directories import directories_containing
from p2pnode.status.node import NodeState, NodeStatus
from p2pnode.status.training import TrainingState
from p2pnode.storage.directory import KEY_FILE, SOCKET_FILE
from p2pnode.storage.history import HistoryReader, Row, total_bytes
from p2pnode.storage.runs import read_runs

REQUEST_TIMEOUT_S = 2.0  # A node that is busy for longer is asked again at the next poll.
MAX_MISSED_POLLS = 5  # After more, the node is shown as unresponsive.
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
        self._finished: set[Path] = set()  # The directories whose latest run is finished.
        self._last_figures: dict[Path, Row] = {}  # The newest value of each key in a history.
        self._answers: dict[Path, NodeStatus | Exception] = {}
        self._missed_polls = dict.fromkeys(directories, 0)
        self._reports: dict[str, tuple[int, float]] = {}  # Age and value, by remote member.

    async def refresh(self) -> None:
        """Poll all nodes concurrently, and read the new rows of their histories."""
        # Poll first: a node records the end of its run before it exits.
        await asyncio.gather(*map(self._poll, self._runs))
        starts_over = await asyncio.to_thread(self._follow_runs)
        rows = await asyncio.to_thread(self._read_new_rows)
        if starts_over:
            self.buffer.clear()
            self._reports.clear()
        frame = {"time": round(time.time(), 1), **build_frame(self._statuses())}
        self.buffer.add_rows(row for row in rows if row["event"] == "test")
        self.buffer.add_rows(self._new_remote_rows(frame))
        self.buffer.add_events([row for row in rows if row["event"] != "test"])
        self.buffer.add_frame(frame)

    async def handle_action(self, request: JsonObject) -> dict[str, Any]:
        """Forward an action to the node that it names, or else to all running nodes.

        An invitation is requested from one node only, and comes with the warnings of the command.

        Raises:
            ConfigError: No such node runs, or it refused.
        """
        directories = [
            directory
            for directory, answer in self._answers.items()
            if isinstance(answer, NodeStatus) and request.get("node") in (None, answer.peer_id)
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
        return _with_warnings(answers[0]) if request["do"] == "invite" else answers[0]

    async def _poll(self, directory: Path) -> None:
        try:
            self._answers[directory] = await fetch_status_async(directory, REQUEST_TIMEOUT_S)
            self._missed_polls[directory] = 0
        except NotRunning as error:
            self._answers[directory] = error
        except (ControlError, TimeoutError) as error:
            self._missed_polls[directory] += 1
            if self._missed_polls[directory] > MAX_MISSED_POLLS:
                self._answers[directory] = error

    def _statuses(self) -> dict[Path, NodeStatus | Down]:
        answers = {path: self._answers[path] for path in self._runs if path in self._answers}
        return {
            directory: answer if isinstance(answer, NodeStatus) else self._down(directory, answer)
            for directory, answer in answers.items()
        }

    def _down(self, directory: Path, error: Exception) -> Down:
        state = TrainingState.UNRESPONSIVE
        if isinstance(error, NotRunning):
            state = TrainingState.FINISHED if directory in self._finished else TrainingState.STOPPED
        figures = self._last_figures.get(directory)
        last = _status_from_history(figures) if figures else None
        return Down(state=state, reason=str(error), last=last)

    def _follow_runs(self) -> bool:
        """Return True if all histories are read again, so that no curve joins two runs."""
        runs = dict(self._runs)
        finished = set()
        for directory in runs:
            with suppress(ConfigError):  # The node reports a damaged record.
                recorded = read_runs(directory)
                runs[directory] = recorded[-1].directory if recorded else directory
                if recorded and recorded[-1].is_finished:
                    finished.add(directory)
        self._finished = finished
        if self._histories and runs == self._runs:
            return False
        self._runs = runs
        self._last_figures = {}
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
            for row in rows:
                self._last_figures.setdefault(directory, {}).update(row)
            new_rows += rows
        new_rows.sort(key=lambda row: row["time"])
        return [
            {key: row.get(key) for key in _ROW_KEYS} | {"bytes": total_bytes(row) or None}
            for row in new_rows
            if row["event"] != "exchange"
        ]


def _with_warnings(document: JsonObject) -> dict[str, Any]:
    """Return an invitation with the texts that `p2pnode invite` prints beside it."""
    warning, hints = split_hints(document["warning"] or "")
    terms = describe_terms(expires=document["expires"], uses=document["uses"])
    return {**document, "terms": terms, "warning": warning, "hints": hints}


def _status_from_history(row: Row) -> NodeStatus:
    """Return the status of a stopped node, given the last figures in its history."""
    metric, value = next(iter(row.get("metrics", {}).items()), (None, None))
    return NodeStatus(
        state=NodeState.STOPPED,
        peer_id=row.get("id"),
        name=row.get("name", ""),
        age=row.get("age", 0),
        steps=row.get("steps", 0),
        merges=row.get("merges", 0),
        bytes_sent=row.get("bytes_sent", 0),
        bytes_received=row.get("bytes_received", 0),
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
