"""Logs a node's measurements to Weights & Biases: a run for each node, which goes on after a
restart, grouped by swarm.

Owns that run. Must never ask for a key: nobody could answer a daemon.
"""

from __future__ import annotations

import os

import wandb

from p2pnode.errors import ConfigError
from p2pnode.monitoring.sinks.recorder import Measurements, NodeInfo

PROJECT = "p2pnode"


class WeightsAndBiases:
    """Sink for Weights & Biases. `target`: the project, in place of `PROJECT`.

    With WANDB_MODE=offline, runs stay in the data directory until `wandb sync`.
    """

    def __init__(self, node: NodeInfo, target: str) -> None:
        if not os.environ.get("WANDB_MODE") and not wandb.login(prompt=False, verify=False):
            raise ConfigError(
                "metrics: wandb has no key; run `wandb login` first, or set WANDB_MODE=offline"
            )
        self._run = wandb.init(
            project=target or PROJECT,
            name=node.name,
            group=node.swarm,
            id=f"{node.swarm}-{node.peer_id[-16:]}",
            resume="allow",
            dir=str(node.data_dir),
            config={"peer_id": node.peer_id},
            settings=wandb.Settings(silent=True, console="off"),
        )
        self._run.define_metric("*", step_metric="steps")

    def record(self, measurements: Measurements) -> None:
        """See `MetricSink.record`."""
        self._run.log(dict(measurements))

    def close(self) -> None:
        """See `MetricSink.close`."""
        self._run.finish()
