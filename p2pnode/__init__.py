"""Train one PyTorch model across many machines, without a server and without sharing data.

The public names are imported on first use, so that importing this package, or running a simulation,
loads neither libp2p nor torch.
"""

import importlib
import logging
import sys
from importlib.util import find_spec
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from p2pnode.config.config import Config
    from p2pnode.config.privacy import Private
    from p2pnode.errors import (
        ConfigError,
        ControlError,
        DiskError,
        ErrorCode,
        NotRunning,
        P2PNodeError,
    )
    from p2pnode.ipc.errors import TrainerError
    from p2pnode.loop.methods.epochs import Epoch
    from p2pnode.loop.outcome import Outcome, OutcomeReason
    from p2pnode.loop.swarm import Swarm, join, list_runs
    from p2pnode.metadata.reading import swarm_metadata
    from p2pnode.metadata.shared_statistics import SharedStatistics, shared_statistics
    from p2pnode.metadata.statistics import MemberStatistics, SwarmStatistics
    from p2pnode.network.access.admin import AccessAdmin
    from p2pnode.node.background import BackgroundNode
    from p2pnode.node.node import Node
    from p2pnode.node.weights import Weights
    from p2pnode.protocols.api.events import Activity
    from p2pnode.protocols.rounds.planned.status import Contribution
    from p2pnode.protocols.spsa.config import ScalarsConfig
    from p2pnode.protocols.wire.messages import RunKind
    from p2pnode.recipes.prediction import TablePredictions, predict_table
    from p2pnode.simulations.attacks.models import AttackerView
    from p2pnode.simulations.baselines.methods import SynchronousRound
    from p2pnode.simulations.experiment.api import simulate
    from p2pnode.simulations.experiment.results import SimulationResult
    from p2pnode.simulations.faults.plan import FaultPlan
    from p2pnode.status.alerts import Alert, AlertCode, Severity
    from p2pnode.status.evaluation import MemberEvaluation, PooledEvaluation, SwarmEvaluation
    from p2pnode.status.node import NodeReport, NodeState, NodeStatus
    from p2pnode.storage.runs import Run, RunEnd, RunState
    from p2pnode.tasks.balanced import BalancedCrossEntropy
    from p2pnode.tasks.buffer import SampleBuffer
    from p2pnode.tasks.huggingface import huggingface_task
    from p2pnode.tasks.task import Metric, Shard, SubspaceAdapter, Task

__all__ = [
    "AccessAdmin",
    "Activity",
    "Alert",
    "AlertCode",
    "AttackerView",
    "BackgroundNode",
    "BalancedCrossEntropy",
    "Config",
    "ConfigError",
    "Contribution",
    "ControlError",
    "DiskError",
    "Epoch",
    "ErrorCode",
    "FaultPlan",
    "MemberEvaluation",
    "MemberStatistics",
    "Metric",
    "Node",
    "NodeReport",
    "NodeState",
    "NodeStatus",
    "NotRunning",
    "Outcome",
    "OutcomeReason",
    "P2PNodeError",
    "PooledEvaluation",
    "Private",
    "Run",
    "RunEnd",
    "RunKind",
    "RunState",
    "SampleBuffer",
    "ScalarsConfig",
    "Severity",
    "Shard",
    "SharedStatistics",
    "SimulationResult",
    "SubspaceAdapter",
    "Swarm",
    "SwarmEvaluation",
    "SwarmStatistics",
    "SynchronousRound",
    "TablePredictions",
    "Task",
    "TrainerError",
    "Weights",
    "huggingface_task",
    "join",
    "list_runs",
    "predict_table",
    "shared_statistics",
    "simulate",
    "swarm_metadata",
]

_MODULES = {
    "AccessAdmin": "p2pnode.network.access.admin",
    "Activity": "p2pnode.protocols.api.events",
    "Alert": "p2pnode.status.alerts",
    "AlertCode": "p2pnode.status.alerts",
    "BackgroundNode": "p2pnode.node.background",
    "BalancedCrossEntropy": "p2pnode.tasks.balanced",
    "Config": "p2pnode.config.config",
    "ConfigError": "p2pnode.errors",
    "Contribution": "p2pnode.protocols.rounds.planned.status",
    "ControlError": "p2pnode.errors",
    "DiskError": "p2pnode.errors",
    "Epoch": "p2pnode.loop.methods.epochs",
    "ErrorCode": "p2pnode.errors",
    "MemberEvaluation": "p2pnode.status.evaluation",
    "MemberStatistics": "p2pnode.metadata.statistics",
    "Metric": "p2pnode.tasks.task",
    "Node": "p2pnode.node.node",
    "NodeReport": "p2pnode.status.node",
    "NodeState": "p2pnode.status.node",
    "NodeStatus": "p2pnode.status.node",
    "NotRunning": "p2pnode.errors",
    "Outcome": "p2pnode.loop.outcome",
    "OutcomeReason": "p2pnode.loop.outcome",
    "P2PNodeError": "p2pnode.errors",
    "PooledEvaluation": "p2pnode.status.evaluation",
    "Private": "p2pnode.config.privacy",
    "SampleBuffer": "p2pnode.tasks.buffer",
    "ScalarsConfig": "p2pnode.protocols.spsa.config",
    "Severity": "p2pnode.status.alerts",
    "Shard": "p2pnode.tasks.task",
    "SubspaceAdapter": "p2pnode.tasks.task",
    "SharedStatistics": "p2pnode.metadata.shared_statistics",
    "Swarm": "p2pnode.loop.swarm",
    "SwarmEvaluation": "p2pnode.status.evaluation",
    "Run": "p2pnode.storage.runs",
    "RunEnd": "p2pnode.storage.runs",
    "RunKind": "p2pnode.protocols.wire.messages",
    "RunState": "p2pnode.storage.runs",
    "list_runs": "p2pnode.loop.swarm",
    "SwarmStatistics": "p2pnode.metadata.statistics",
    "TablePredictions": "p2pnode.recipes.prediction",
    "Task": "p2pnode.tasks.task",
    "TrainerError": "p2pnode.ipc.errors",
    "Weights": "p2pnode.node.weights",
    "join": "p2pnode.loop.swarm",
    "predict_table": "p2pnode.recipes.prediction",
    "shared_statistics": "p2pnode.metadata.shared_statistics",
    "simulate": "p2pnode.simulations.experiment.api",
    "SimulationResult": "p2pnode.simulations.experiment.results",
    "SynchronousRound": "p2pnode.simulations.baselines.methods",
    "huggingface_task": "p2pnode.tasks.huggingface",
    "FaultPlan": "p2pnode.simulations.faults.plan",
    "AttackerView": "p2pnode.simulations.attacks.models",
    "swarm_metadata": "p2pnode.metadata.reading",
}
_NEED_POSIX = (
    "join",
    "shared_statistics",
    "swarm_metadata",
    "Swarm",
    "Node",
    "BackgroundNode",
    "SampleBuffer",
    "AccessAdmin",
    "NodeReport",
)

if find_spec("p2pnode._bundled") is None:
    raise ImportError(
        f"the sources in {__path__[0]} have not been installed\n"
        "  hint: run `pip install -e .` in that clone\n"
        "  hint: to use a p2pnode that is installed already, run your program outside of the clone"
    )

# Log nothing unless the application configures logging.
logging.getLogger("p2pnode").addHandler(logging.NullHandler())
importlib.import_module("p2pnode.user_code.command_line").move_invitations_to_files()


def __getattr__(name: str) -> Any:
    module = _MODULES.get(name)
    if module is None:
        raise AttributeError(f"module 'p2pnode' has no attribute '{name}'")
    if sys.platform == "win32" and name in _NEED_POSIX:
        from p2pnode.errors import NO_WINDOWS, ConfigError, ErrorCode

        raise ConfigError(
            f"p2pnode cannot run a node here: {NO_WINDOWS}", code=ErrorCode.UNSUPPORTED_PLATFORM
        )
    return getattr(importlib.import_module(module), name)


def __dir__() -> list[str]:
    return sorted({*globals(), *__all__})
