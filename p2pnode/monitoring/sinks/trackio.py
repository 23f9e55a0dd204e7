"""Logs a node's measurements to Trackio, which keeps them on this machine or in a Hugging Face
Space.

Owns one run in Trackio's global state: nodes of one process would share it, daemons have a process
each. Must never let Trackio print: stdout is for a command's answer.
"""

from __future__ import annotations

import logging
import sys

import trackio

from p2pnode.monitoring.sinks.recorder import Measurements, NodeInfo, step_of

log = logging.getLogger(__name__)


def _log_instead(*words: object, **_: object) -> None:
    log.debug("trackio: %s", " ".join(map(str, words)))


for name, module in list(sys.modules.items()):
    if name.partition(".")[0] == "trackio":
        # Replaces Python's `print` for the module's functions.
        module.__dict__["print"] = _log_instead


class Trackio:
    """Sink for Trackio. `target`: the project, in place of the swarm's name."""

    def __init__(self, node: NodeInfo, target: str) -> None:
        self._run = trackio.init(
            project=target or node.swarm,
            name=node.name,
            resume="allow",
            config={"peer_id": node.peer_id},
            auto_log_cpu=False,
            auto_log_gpu=False,
        )

    def record(self, measurements: Measurements) -> None:
        """See `MetricSink.record`."""
        self._run.log(dict(measurements), step=step_of(measurements))

    def close(self) -> None:
        """See `MetricSink.close`."""
        self._run.finish()
