"""Reads running nodes for the page: their status over the control sockets, and their histories.

Owns the choice of data directories, and the requests that the page may make to a node. Works
through the control socket alone, as `p2pnode status` does: a user who may not open the socket sees
nothing here. A node that doesn't answer keeps its last picture for a while.
"""

from __future__ import annotations

import asyncio
import math
import time
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any

from p2pnode.config.config import command
from p2pnode.errors import ConfigError, ControlError, NotRunning
from p2pnode.monitoring.client import ask_async
from p2pnode.monitoring.dashboard.server import Document, Feed, known
from p2pnode.monitoring.doctor.finding import Level
from p2pnode.monitoring.doctor.running import Status, check_running
from p2pnode.monitoring.history import Reader, Row, directories_with, moved
from p2pnode.storage.directory import KEY_FILE, SOCKET_FILE

# --- scene ----------------------------------------------------------------------------------------
# Makes one picture from the statuses of nodes: members, links and findings.
#
# Owns the shape of the picture, which `page/` draws: `nodes` (by `id`: `name`, `value` and `alone`
# of the metric, `age`, `down` if it doesn't run, …), `links` (both `ends`, `via`, `ms`, `bytes`)
# and `findings`. `simulations/simulation.py` makes the same of a simulation.
#
# A node's own status counts more than other nodes' reports of it. Pure functions of status
# documents; never ask a node, never guess: unknown figures are left out.


Nodes = dict[str, dict[str, Any]]  # by peer id
Links = dict[tuple[str, ...], dict[str, Any]]  # by both peer ids, sorted
NODES_MAX = 1000  # in a picture; a member reports a few hundred others at most
FINDINGS_MAX = 2  # of a node
NAME_END = 8  # characters of a peer id that stand for a name
STOPPED = "stopped"
BITS = 8  # hex digits of a digest: enough to tell two apart

# shown for each node, by the key of its status
FIGURES = (
    "state",
    "swarm",
    "task",
    "age",
    "steps",
    "merges",
    "merges_refused",
    "peers",
    "bytes_sent",
    "bytes_received",
    "mode",
    "train_loss",
    "test_loss",
    "metric",
    "samples_per_second",
    "data_cap",
    "rates",
    "ledger_entries",
)


def scene(said: Mapping[Path, Status | None]) -> dict[str, Any]:
    """Return the picture of the nodes in these data directories, and of all members that they know.

    `said`: the status of each node. A stopped node's status has the state `STOPPED`; it is None if
    the directory has no history.
    """
    statuses = [status for status in said.values() if status and status.get("peer_id")]
    nodes: Nodes = {status["peer_id"]: _own(status) for status in statuses}
    links: Links = {}
    for status in statuses:
        for member in status.get("members") or ():
            _hear_of(member, nodes)
        _add_links(status, nodes, links)
    for status in statuses:
        for member in status.get("members") or ():
            for other in member.get("links") or ():
                if member["id"] in nodes and other in nodes:
                    links.setdefault(_pair(member["id"], other), {})
    return {
        "nodes": list(map(known, nodes.values())),
        "links": [{"ends": list(pair), **known(link)} for pair, link in sorted(links.items())],
        "findings": findings(said),
    }


def _own(status: Status) -> dict[str, Any]:
    """Make a node of the picture from its own status."""
    return {
        "id": status["peer_id"],
        "name": status.get("name"),
        "own": True,
        **_picked(status, FIGURES),
        "value": status.get("test_metric"),
        "alone": status.get("alone_metric"),
        "privacy": (status.get("privacy") or {}).get("text"),
        "mine": status.get("local_metric"),
        "share": None
        if status.get("test_metric") is None
        else status.get("test_accuracy") is not None,
        "down": STOPPED if status.get("state") == STOPPED else None,
        "paused": status.get("paused") or (status.get("ledger") or {}).get("paused") or False,
        "ledger": str(status.get("ledger_digest") or "")[:BITS] or None,
        "bits": str(status.get("state_digest") or "")[:BITS] or None,
    }


def _hear_of(member: Status, nodes: Nodes) -> None:
    """Add a member from another node's report, unless its own status or a newer report is known."""
    before = nodes.get(member["id"], {})
    ago = member.get("seconds_ago") or 0
    if before.get("own"):
        before["version"] = member.get("version")
    elif before.get("ago", math.inf) > ago and (before or len(nodes) < NODES_MAX):
        nodes[member["id"]] = _picked(
            member, ("id", "name", "age", "metric", "value", "version")
        ) | {"ago": round(ago)}


def _add_links(status: Status, nodes: Nodes, links: Links) -> None:
    """Add the active links of a node.

    Both ends may report a link; each counts the bytes that it has sent.
    """
    for peer in status.get("peer_list") or ():
        if not peer.get("active"):
            continue
        other = peer["peer_id"]
        if other not in nodes and len(nodes) < NODES_MAX:
            nodes[other] = {"id": other, "name": other[-NAME_END:]}
        round_trip = peer.get("round_trip_s")
        links.setdefault(_pair(status["peer_id"], other), {}).update(
            via=peer.get("via"),
            ms=None if round_trip is None else round(1000 * round_trip, 1),
            bytes=moved(peer),
            distance=peer.get("distance"),
        )


def _picked(document: Status, keys: Iterable[str]) -> Row:
    return {key: document.get(key) for key in keys}


def _pair(*ends: str) -> tuple[str, ...]:
    return tuple(sorted(ends))


def findings(said: Mapping[Path, Status | None]) -> list[dict[str, str]]:
    """Return what `p2pnode doctor` warns of in these statuses: failures first, a few for each
    node.
    """
    found = []
    for directory, status in said.items():
        if status is None or status.get("state") == STOPPED:
            text = "no node runs in this directory" + ("; its history is shown" if status else "")
            found.append(
                {
                    "level": Level.FAIL,
                    "node": directory.name,
                    "text": text,
                    "next": f"start it: {command('run', directory)}",
                }
            )
        elif "peers" in status:
            wrong = (one for one in check_running(status) if one.level in (Level.FAIL, Level.WARN))
            for one in sorted(
                wrong, key=lambda one: (one.level is not Level.FAIL, one.id != "members")
            )[:FINDINGS_MAX]:
                found.append(
                    {
                        "level": one.level,
                        "node": str(status.get("name")),
                        "text": one.text,
                        "next": one.next,
                    }
                )
    return sorted(found, key=lambda one: one["level"] != Level.FAIL)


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
        self._statuses: dict[Path, Status | None] = {}
        self._silent = dict.fromkeys(directories, 0)
        # The last status in each node's history, for when the node doesn't run.
        self._before: dict[Path, Status] = {}
        self._first = True

    async def look(self) -> None:
        """Ask all nodes at once, and read the new rows of their histories."""
        rows = await asyncio.to_thread(self._new_rows)
        await asyncio.gather(*map(self._ask, self._histories))
        self.feed.add(rows)
        self.feed.show({"time": round(time.time(), 1), **scene(self._statuses)})

    async def _ask(self, directory: Path) -> None:
        try:
            self._statuses[directory] = await ask_async(directory, {"do": "status"}, ANSWER_S_MAX)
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
                self._before[directory] = _last_status(tests[-1])
            found += (
                tests + [row for row in rows if row["event"] != "test"][-EVENTS_MAX:]
                if self._first
                else rows
            )
        self._first = False
        found.sort(key=lambda row: row["time"])
        return [
            _picked(row, SHOWN) | {"bytes": moved(row) or None}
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
            and status.get("state") != STOPPED
            and request.get("node") in (None, status.get("peer_id"))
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


def _last_status(row: Row) -> Status:
    """Make the status of a stopped node from its last test."""
    metric, value = next(iter(row.get("metrics", {}).items()), (None, None))
    return _picked(row, ("name", "age", "steps", "merges", "test_loss")) | {
        "peer_id": row.get("id"),
        "metric": metric,
        "test_metric": value,
        "test_accuracy": value if metric == "accuracy" else None,
        "state": STOPPED,
    }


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
