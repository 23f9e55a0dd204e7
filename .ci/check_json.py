"""Checks the JSON document on stdin: `... --json | check_json.py demo|simulation`.

Only `.ci/run` uses this. It prints one line on success, and fails with the document otherwise.
"""

import json
import sys
from typing import Any

NODE_KEYS = {
    "name",
    "pid",
    "peer_id",
    "peers",
    "age",
    "merges",
    "bytes_sent",
    "bytes_received",
    "test_loss",
    "test_accuracy",
    "alone_accuracy",
}
SIMULATION_KEYS = {
    "scenario",
    "seed",
    "trace_hash",
    "virtual_seconds",
    "wall_seconds",
    "nodes",
    "events",
    "messages",
    "bytes",
    "merges",
    "isolated",
    "failures",
    "series",
}


def check_demo(document: dict[str, Any]) -> str:
    """Check that four processes reached the target together, and that all figures were measured."""
    nodes = document["nodes"]
    assert document["ok"] is True, document
    assert (
        len(nodes)
        == len({node["pid"] for node in nodes})
        == len({node["peer_id"] for node in nodes})
        == 4
    ), document
    assert not [key for node in nodes for key in NODE_KEYS if node.get(key) is None], document
    assert all(node["test_accuracy"] >= document["target_accuracy"] for node in nodes), document
    assert document["digests_equal"] is True, document
    assert nodes[0]["ledger_entries"] > 0, document
    assert all(node["peers"] > 1 for node in nodes), (
        f"the nodes did not discover each other: {document}"
    )
    assert min(node["alone_accuracy"] for node in nodes) < document["target_accuracy"], (
        f"every node reaches the target alone: {document}"
    )
    return f"demo: all reached {document['target_accuracy']:.0%} in {document['seconds']:.0f} s"


def check_simulation(document: dict[str, Any]) -> str:
    """Check that the run has a curve and no failures."""
    assert document.keys() >= SIMULATION_KEYS, sorted(SIMULATION_KEYS - document.keys())
    assert not document["failures"], document["failures"]
    assert document["series"], document
    return (
        f"{document['scenario']}: {document['events']} events in {document['wall_seconds']:.0f} s"
    )


if __name__ == "__main__":
    print(
        {"demo": check_demo, "simulation": check_simulation}[sys.argv[1]](json.load(sys.stdin)),
        file=sys.stderr,
    )
