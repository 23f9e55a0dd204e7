"""Data directories of each mode, in each `STATE_VERSION`. A `facts.json` has the node's status.

A node must resume from those of its own version, so a change that breaks them needs a new version.
`python -m tools.golden` then adds its directories, and never replaces any. One mode is enough for
the older versions, which a node must refuse.
"""

import json
import shutil
import tempfile
from functools import partial
from pathlib import Path
from typing import Any

from p2pnode import Config, Node
from p2pnode.storage.database import STATE_VERSION
from tests.support.memory_transport import MemoryNetwork, MemoryTransport
from tests.support.tasks import make_task
from tests.support.threaded_trainer import ThreadedTrainer
from tests.support.waiting import until

DIRECTORIES = Path(__file__).with_name("directories")
CURRENT = DIRECTORIES / str(STATE_VERSION)
FACTS = "facts.json"
LEARNING_MODES = ("models", "sparse", "scalars")
KEPT = ("peer_id", "swarm", "age", "sequence", "ledger_entries")
SETTINGS: dict[str, Any] = {
    "cycle_s": 0.05,
    "evaluate_every_s": 0.2,
    "threads": 1,
    "shard_count": 2,
    "mdns": False,
    "upnp": False,
}


def make_node(directory: Path, mode: str, network: MemoryNetwork, **more: Any) -> Node:
    """Create a node with the settings that produced the golden directories."""
    own = {"local_steps": 5} if mode == "models" else {}
    config = Config(**SETTINGS, **own, mode=mode, data_dir=directory, name=directory.name, **more)
    return Node(
        config,
        make_task,
        transport=lambda seed, admission: MemoryTransport(network, seed, admission=admission),
        trainer=ThreadedTrainer,
    )


async def write() -> None:
    """Add this version's directories, each from a creator that learned from a peer."""
    if CURRENT.exists():
        return
    with tempfile.TemporaryDirectory(prefix="p2pnode-golden-") as place:
        for mode in LEARNING_MODES:
            network = MemoryNetwork()
            directory = Path(place) / mode
            node = make_node(directory, mode, network, swarm="golden")
            async with node:
                invitation = node.admission.invitation
                assert invitation is not None
                other = make_node(
                    Path(place) / f"other {mode}", mode, network, join=[invitation], shard_index=1
                )
                async with other:
                    await other.join(node.addresses[0])
                    await until(partial(_has_learned_from_peer, node))
            facts = {key: getattr(node.status(), key) for key in KEPT}
            ignored = shutil.ignore_patterns("lock", ".gitignore")  # That would hide the keys.
            shutil.copytree(directory, CURRENT / mode, ignore=ignored)
            (CURRENT / mode / FACTS).write_text(json.dumps(facts, indent=1) + "\n", "utf-8")


def _has_learned_from_peer(node: Node) -> bool:
    """Return True if the node has learned from another member."""
    status = node.status()
    scalars = status.ledger
    return bool(scalars.authors > 1 and scalars.own_steps > 20 if scalars else status.merges)
