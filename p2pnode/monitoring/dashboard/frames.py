"""Build one dashboard frame from the statuses of the local nodes.

A frame is the JSON object that `page/` draws. It has `nodes` (`id`, `name`, the metric's `value`,
`state`, `down` if the node is not running, and more), `links` (`ends`, `via`, `ms`, `bytes`),
`alerts`, and the `summary` that is the headline while no alert is a problem. It has `evaluation`
once a member has published one. The simulator builds the same nodes and links for its swarm.

A node's own status takes precedence over what other nodes report about it. Unknown values are
omitted, never guessed.
"""

import math
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from p2pnode.config.config import command
from p2pnode.errors import ErrorCode, split_hints
from p2pnode.monitoring.dashboard.buffer import without_none
from p2pnode.status.alerts import Severity
from p2pnode.status.node import SHORT_ID_LENGTH, MemberStatus, NodeState, NodeStatus
from p2pnode.status.refit import describe_refit
from p2pnode.status.serialization import to_json
from p2pnode.status.training import Training, TrainingState, derive_member_state, derive_training

MAX_NODES = 1000  # A member reports a few hundred others at most.
MAX_ALERTS_PER_NODE = 2

_Nodes = dict[str, dict[str, Any]]  # Keyed by peer id.
_Links = dict[tuple[str, ...], dict[str, Any]]  # Keyed by both peer ids, sorted.


@dataclass(frozen=True, slots=True, kw_only=True)
class Down:
    """A data directory from which no status comes.

    Attributes:
        state: Stopped, unresponsive, or finished if it has stopped at the end of its run.
        reason: The error that `p2pnode status` prints, with its hints.
        last: What the history knows about the node, if anything.
    """

    state: TrainingState
    reason: str
    last: NodeStatus | None = None


def build_frame(statuses: Mapping[Path, NodeStatus | Down]) -> dict[str, Any]:
    """Return a frame with the local nodes, given by data directory, and the members they know."""
    running = [status for status in statuses.values() if isinstance(status, NodeStatus)]
    local = {status.peer_id: status for status in running if status.peer_id}
    nodes: _Nodes = {peer_id: _running_node(status) for peer_id, status in local.items()}
    for down in statuses.values():
        if isinstance(down, Down) and down.last and down.last.peer_id:
            node = _local_node(down.last, Training(down.state)) | {"down": True}
            nodes.setdefault(down.last.peer_id, node)
    links: _Links = {}
    for peer_id, status in local.items():
        for member in status.members:
            _add_member(member, nodes)
        _add_links(peer_id, status, nodes, links)
        _add_progress(status, nodes)
        _add_aggregator(status, nodes)
    for status in local.values():
        for member in status.members:
            for other in member.links:
                if member.id in nodes and other in nodes:
                    links.setdefault(_link_key(member.id, other), {})
    return {
        "nodes": [without_none(node) for node in nodes.values()],
        "links": [
            {"ends": list(ends), **without_none(link)} for ends, link in sorted(links.items())
        ],
        "alerts": _alerts(statuses),
        "summary": _summary(statuses),
        **_evaluation(local.values()),
    }


def _evaluation(statuses: Iterable[NodeStatus]) -> dict[str, Any]:
    """Return the view of the local node that knows the most evaluations."""
    views = [status.evaluation for status in statuses if status.evaluation.members]
    if not views:
        return {}
    view = max(views, key=lambda evaluation: len(evaluation.members))
    # As in the table of nodes, a local node's own figures replace its last report.
    own = {member.id: member for each in views for member in each.members if member.is_local}
    members = [to_json(own.get(member.id, member)) for member in view.members]
    return {"evaluation": to_json(view) | {"members": members, "caveat": view.caveat}}


def _local_node(status: NodeStatus, training: Training) -> dict[str, Any]:
    """Return the figures that a stopped node's history has too."""
    return {
        "id": status.peer_id,
        "name": status.name,
        "own": True,
        "state": training.state,
        "phrase": training.phrase or None,
        "age": status.age,
        "steps": status.steps,
        "merges": status.merges,
        "metric": status.metric,
        "value": status.test_metric,
        "share": None if status.test_metric is None else status.test_accuracy is not None,
        "test_loss": status.test_loss,
        "bytes_sent": status.bytes_sent,
        "bytes_received": status.bytes_received,
    }


def _running_node(status: NodeStatus) -> dict[str, Any]:
    return _local_node(status, derive_training(status)) | {
        "swarm": status.swarm,
        "task": None if status.is_custom_loop else status.task,
        "merges_refused": status.merges_refused,
        "train_loss": status.train_loss,
        "stride": status.strides.latest or None,
        "dropped_rounds": status.strides.dropped_rounds or None,
        "data_cap": to_json(status.data_cap),
        "alone": status.alone_metric,
        "privacy": status.privacy.text if status.privacy else None,
        "last_layer": describe_refit(status.refit) if status.refit else None,
    }


def _add_member(member: MemberStatus, nodes: _Nodes) -> None:
    """Add a reported member, unless its own status or a newer report is already known."""
    existing = nodes.get(member.id, {})
    if existing.get("own"):
        existing["version"] = member.version
        return
    is_newer = member.seconds_ago < existing.get("ago", math.inf)
    if is_newer and (existing or len(nodes) < MAX_NODES):
        nodes[member.id] = {
            "id": member.id,
            "name": member.name,
            "age": member.age,
            "metric": member.metric,
            "value": member.value,
            "test_loss": member.test_loss,
            "train_loss": member.train_loss,
            "stride": member.stride,
            "dropped_rounds": member.dropped_rounds or None,
            "version": member.version,
            "ago": round(member.seconds_ago),
            "state": derive_member_state(member),
            "down": member.is_absent or None,
        }


def _unreported_node(peer_id: str) -> dict[str, Any]:
    return {"id": peer_id, "name": peer_id[-SHORT_ID_LENGTH:], "state": TrainingState.ONLINE}


def _add_links(peer_id: str, status: NodeStatus, nodes: _Nodes, links: _Links) -> None:
    """Add a node's active links. If both ends report a link, the later report wins."""
    for link in status.peer_list:
        if not link.active:
            continue
        if link.peer_id not in nodes and len(nodes) < MAX_NODES:
            nodes[link.peer_id] = _unreported_node(link.peer_id)
        links[_link_key(peer_id, link.peer_id)] = {
            "via": link.via,
            "ms": None if link.round_trip_s is None else round(1000 * link.round_trip_s, 1),
            "bytes": link.bytes_sent + link.bytes_received,
        }


def _add_progress(status: NodeStatus, nodes: _Nodes) -> None:
    """Add the members' plans and steps. Their names arrive sooner here than in their reports."""
    for member in status.progress:
        if (node := nodes.get(member.id)) is not None:
            steps = max(member.taken_steps, node.get("steps", 0))
            node |= {"name": member.name, "plan": member.plan, "steps": steps}


def _add_aggregator(status: NodeStatus, nodes: _Nodes) -> None:
    """Mark the member that adds up the updates of a large swarm, with their number."""
    aggregation = status.ledger and status.ledger.aggregation
    if aggregation and (peer_id := aggregation.aggregator):
        node = nodes.setdefault(peer_id, _unreported_node(peer_id))
        node["aggregates"] = aggregation.contributors


def _link_key(*ends: str) -> tuple[str, ...]:
    return tuple(sorted(ends))


def _alerts(statuses: Mapping[Path, NodeStatus | Down]) -> list[dict[str, Any]]:
    """Return the most severe alerts of each node, and an error for each that is down too early."""
    alerts: list[dict[str, Any]] = []
    for directory, status in statuses.items():
        if isinstance(status, NodeStatus):
            for alert in status.alerts[:MAX_ALERTS_PER_NODE]:
                alerts.append({"node": status.name, **to_json(alert)})
        elif status.state is not TrainingState.FINISHED:
            message, hints = split_hints(status.reason)
            is_stopped = status.state is TrainingState.STOPPED
            alerts.append(
                {
                    "node": status.last.name if status.last else directory.name,
                    "code": ErrorCode.NOT_RUNNING if is_stopped else ErrorCode.REQUEST_FAILED,
                    "severity": Severity.ERROR,
                    "message": message,
                    "hints": hints,
                }
            )
    return sorted(alerts, key=lambda alert: -Severity(alert["severity"]).log_level)


def _summary(statuses: Mapping[Path, NodeStatus | Down]) -> dict[str, Any]:
    """Return the headline for a frame without problems. It is green only if it is `ok`."""
    running = [status for status in statuses.values() if isinstance(status, NodeStatus)]
    if any(status.state is NodeState.RUNNING for status in running):
        return {"severity": "ok", "message": "No problems"}
    if running or not statuses:
        state = running[0].state if running else NodeState.STARTING
        return {"severity": Severity.INFO, "message": f"The nodes are {state}"}
    export = command("export model.safetensors", next(iter(statuses)))
    hint = f"to write its model, run {export}"
    return {"severity": "ok", "message": "The run is finished", "hints": [hint]}
