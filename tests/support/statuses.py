"""Node statuses with the alerts that follow from them."""

from dataclasses import replace
from typing import Any

from p2pnode.status.alert_rules import derive_alerts
from p2pnode.status.node import NodeStatus
from p2pnode.status.serialization import from_json

REFUSAL = {
    "peer_id": "b",
    "name": "bob",
    "kind": "handshake",
    "reason": "another swarm",
    "hints": ["use the same swarm"],
    "seconds_ago": 1,
}
BOB: dict[str, Any] = {"id": "b", "name": "bob"}
REFUSED = BOB | {"difference": "base learning rate is 0.3, but ann has started the run with 0.01"}


def status_with(**fields: Any) -> NodeStatus:
    status = from_json(NodeStatus, {"state": "running", "peer_id": "alice", "peers": 1, **fields})
    return replace(status, alerts=derive_alerts(status))


def dropping_status(consecutive_drops: int) -> NodeStatus:
    return status_with(strides={"dropped_rounds": 100, "consecutive_drops": consecutive_drops})
