"""Peer-to-peer gossip learning: every node trains on its own data and learns from its peers.

No server.

Public names, loaded when first used, so that importing this package (or running a simulation) loads
neither libp2p nor torch.
"""

from __future__ import annotations

import importlib
import logging
import sys
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from p2pnode.config.config import Config
    from p2pnode.config.privacy import Private
    from p2pnode.errors import ConfigError
    from p2pnode.loop.swarm import join
    from p2pnode.monitoring.alerts import Alert, AlertCode
    from p2pnode.monitoring.status import NodeStatus
    from p2pnode.node.node import Node
    from p2pnode.protocols.spsa.recipe import Recipe
    from p2pnode.tasks.balanced import BalancedCrossEntropy
    from p2pnode.tasks.task import Metric, Shard, Task

__all__ = [
    "Alert",
    "AlertCode",
    "BalancedCrossEntropy",
    "Config",
    "ConfigError",
    "Metric",
    "Node",
    "NodeStatus",
    "Private",
    "Recipe",
    "Shard",
    "Task",
    "join",
]

_HOMES = {
    "Alert": "p2pnode.monitoring.alerts",
    "AlertCode": "p2pnode.monitoring.alerts",
    "BalancedCrossEntropy": "p2pnode.tasks.balanced",
    "Config": "p2pnode.config.config",
    "ConfigError": "p2pnode.errors",
    "Node": "p2pnode.node.node",
    "NodeStatus": "p2pnode.monitoring.status",
    "Metric": "p2pnode.tasks.task",
    "Private": "p2pnode.config.privacy",
    "Recipe": "p2pnode.protocols.spsa.recipe",
    "Shard": "p2pnode.tasks.task",
    "Task": "p2pnode.tasks.task",
    "join": "p2pnode.loop.swarm",
}

# A library says nothing unless asked.
logging.getLogger("p2pnode").addHandler(logging.NullHandler())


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
