"""Log measurements to Trackio, which stores them locally or in a Hugging Face Space.

Its output is redirected to the log, because stdout is reserved for a command's result.
"""

import logging
import sys

import trackio
from trackio.sqlite_storage import SQLiteStorage

from p2pnode.monitoring.sinks.base import global_step
from p2pnode.status.measurements import Measurements, NodeInfo

log = logging.getLogger(__name__)


def _log_instead(*words: object, **_: object) -> None:
    log.debug("trackio: %s", " ".join(map(str, words)))


for name, module in list(sys.modules.items()):
    if name.partition(".")[0] == "trackio":
        # Replaces Python's `print` for the module's functions.
        module.__dict__["print"] = _log_instead


def _project_of(swarm: str) -> str:
    try:
        SQLiteStorage.validate_project_name(swarm)
    except ValueError:  # Trackio reserves some prefixes and suffixes.
        return f"p2pnode-{swarm}-swarm"
    return swarm


class Trackio:
    """A `MetricSink` that logs to the Trackio project `target`, by default the swarm's name."""

    def __init__(self, node: NodeInfo, target: str) -> None:
        applications_config = trackio.config
        self._run = trackio.init(
            project=target or _project_of(node.swarm),
            name=node.label,
            resume="allow",
            config={"peer_id": node.peer_id},
            auto_log_cpu=False,
            auto_log_gpu=False,
            capture_console=False,  # A daemon prints an invitation.
        )
        trackio.config = applications_config

    def record(self, measurements: Measurements) -> None:
        self._run.log(dict(measurements), step=global_step(measurements))

    def close(self) -> None:
        self._run.finish()
