"""Build one dashboard frame from the statuses of the local nodes.

A frame is the JSON object that `page/` draws. It has `nodes` (`id`, `name`, the metric's `value`,
`down` if the node is not running, and more), `links` (`ends`, `via`, `ms`, `bytes`) and `alerts`.
It has `evaluation` once a member has published one. The simulator builds the same object for a
simulated swarm.

A node's own status takes precedence over what other nodes report about it. Unknown values are
omitted, never guessed.
"""

import math
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Any

from p2pnode.errors import ErrorCode
from p2pnode.monitoring.dashboard.buffer import without_none
from p2pnode.status.alerts import Severity
from p2pnode.status.node import SHORT_ID_LENGTH, MemberStatus, NodeState, NodeStatus
from p2pnode.status.serialization import to_json
from p2pnode.storage.last_start import restart_command

MAX_NODES = 1000  # A member reports a few hundred others at most.
MAX_ALERTS_PER_NODE = 2

_Nodes = dict[str, dict[str, Any]]  # Keyed by peer id.
_Links = dict[tuple[str, ...], dict[str, Any]]  # Keyed by both peer ids, sorted.


def build_frame(statuses: Mapping[Path, NodeStatus | None]) -> dict[str, Any]:
    """Return a frame with the local nodes and all members that they know.

    Args:
        statuses: The status for each data directory, or None if the directory has neither a
            running node nor a history.
    """
    local = {status.peer_id: status for status in statuses.values() if status and status.peer_id}
    nodes: _Nodes = {peer_id: _local_node(status) for peer_id, status in local.items()}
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


def _local_node(status: NodeStatus) -> dict[str, Any]:
    node = {
        "id": status.peer_id,
        "name": status.name,
        "own": True,
        "state": status.state,
        "age": status.age,
        "steps": status.steps,
        "merges": status.merges,
        "metric": status.metric,
        "value": status.test_metric,
        "share": None if status.test_metric is None else status.test_accuracy is not None,
        "test_loss": status.test_loss,
        "paused": status.paused,
    }
    if status.state is NodeState.STOPPED:  # The history has nothing more.
        return node | {"down": status.state}
    return node | {
        "swarm": status.swarm,
        "task": None if status.is_custom_loop else status.task,
        "merges_refused": status.merges_refused,
        "bytes_sent": status.bytes_sent,
        "bytes_received": status.bytes_received,
        "train_loss": status.train_loss,
        "stride": status.strides.latest or None,
        "dropped_rounds": status.strides.dropped_rounds or None,
        "data_cap": to_json(status.data_cap),
        "alone": status.alone_metric,
        "privacy": status.privacy.text if status.privacy else None,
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
            "down": "absent" if member.is_absent else None,
        }


def _add_links(peer_id: str, status: NodeStatus, nodes: _Nodes, links: _Links) -> None:
    """Add a node's active links. If both ends report a link, the later report wins."""
    for link in status.peer_list:
        if not link.active:
            continue
        if link.peer_id not in nodes and len(nodes) < MAX_NODES:
            nodes[link.peer_id] = {"id": link.peer_id, "name": link.peer_id[-SHORT_ID_LENGTH:]}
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
        node = nodes.setdefault(peer_id, {"id": peer_id, "name": peer_id[-SHORT_ID_LENGTH:]})
        node["aggregates"] = aggregation.contributors


def _link_key(*ends: str) -> tuple[str, ...]:
    return tuple(sorted(ends))


def _alerts(statuses: Mapping[Path, NodeStatus | None]) -> list[dict[str, Any]]:
    """Return the most severe alerts of each node, and an error for each node that is down."""
    alerts: list[dict[str, Any]] = []
    for directory, status in statuses.items():
        if status is not None and status.state is not NodeState.STOPPED:
            for alert in status.alerts[:MAX_ALERTS_PER_NODE]:
                alerts.append({"node": status.name, **to_json(alert)})
            continue
        message = "no node runs in this directory"
        if status is not None:
            message += "; its history is shown"
        alerts.append(
            {
                "node": directory.name,
                "code": ErrorCode.NOT_RUNNING,
                "severity": Severity.ERROR,
                "message": message,
                "hints": [f"start it with {restart_command(directory)}"],
            }
        )
    return sorted(alerts, key=lambda alert: -Severity(alert["severity"]).log_level)
