"""Peer-to-peer gossip learning: every node trains on its own data and learns from its peers. No server.

Public names, loaded when first used, so that importing this package (or running a simulation) loads neither libp2p nor torch.
"""

from __future__ import annotations

import importlib
import logging
import sys
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from p2pnode.config.config import Config
    from p2pnode.errors import ConfigError
    from p2pnode.node.node import Node
    from p2pnode.own_loop.swarm import join
    from p2pnode.private import Private
    from p2pnode.protocols.spsa.recipe import Recipe
    from p2pnode.tasks.balanced import BalancedCrossEntropy
    from p2pnode.tasks.task import Metric, Shard, Task
    from p2pnode.transport.memory import MemoryNetwork, MemoryTransport

__all__ = [
    "BalancedCrossEntropy",
    "Config",
    "ConfigError",
    "MemoryNetwork",
    "MemoryTransport",
    "Metric",
    "Node",
    "Private",
    "Recipe",
    "Shard",
    "Task",
    "join",
]

_HOMES = {
    "BalancedCrossEntropy": "p2pnode.tasks.balanced",
    "Config": "p2pnode.config.config",
    "ConfigError": "p2pnode.errors",
    "MemoryNetwork": "p2pnode.transport.memory",  # nodes in one process without a socket: to test programs that embed p2pnode
    "MemoryTransport": "p2pnode.transport.memory",
    "Node": "p2pnode.node.node",
    "Metric": "p2pnode.tasks.task",
    "Private": "p2pnode.private",
    "Recipe": "p2pnode.protocols.spsa.recipe",
    "Shard": "p2pnode.tasks.task",
    "Task": "p2pnode.tasks.task",
    "join": "p2pnode.own_loop.swarm",
}

logging.getLogger("p2pnode").addHandler(logging.NullHandler())  # a library says nothing unless asked


def __getattr__(name: str) -> Any:
    home = _HOMES.get(name)
    if home is None:
        raise AttributeError(f"module 'p2pnode' has no attribute '{name}'")
    if sys.platform == "win32" and name in ("join", "Node"):
        from p2pnode.errors import NO_WINDOWS, ConfigError

        raise ConfigError(f"p2pnode has no node here: {NO_WINDOWS}")
    return getattr(importlib.import_module(home), name)


def __dir__() -> list[str]:
    return sorted({*globals(), *__all__})
