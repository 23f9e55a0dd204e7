"""Log measurements to Weights & Biases: one resumable W&B run per node and run.

Runs are grouped by swarm. This never prompts for an API key, because a daemon has no terminal.
"""

import os
import re

import wandb

from p2pnode.errors import ConfigError, ErrorCode
from p2pnode.status.measurements import Measurements, NodeInfo

PROJECT = "p2pnode"
_RESERVED_IN_ID = re.compile(r"[:;,#?/']|^\s|\s$")


class WeightsAndBiases:
    """A `MetricSink` whose target is the project. It defaults to `PROJECT`.

    With WANDB_MODE=offline, runs stay in the data directory until `wandb sync`.
    """

    def __init__(self, node: NodeInfo, target: str) -> None:
        if not os.environ.get("WANDB_MODE") and not wandb.login(prompt=False, verify=False):
            raise ConfigError(
                "metrics: wandb has no key",
                "run `wandb login` first",
                "set WANDB_MODE=offline",
                code=ErrorCode.INVALID_VALUE,
                subject="metrics",
            )
        self._run = wandb.init(
            project=target or PROJECT,
            name=node.label,
            group=node.swarm,
            id=_RESERVED_IN_ID.sub("_", f"{node.swarm}-{node.peer_id[-16:]}-{node.run}"),
            resume="allow",
            reinit="create_new",  # The application may have a run of its own.
            dir=str(node.data_dir),
            config={"peer_id": node.peer_id},
            # The console and the application's code may contain an invitation.
            settings=wandb.Settings(silent=True, console="off", save_code=False),
        )
        self._run.define_metric("*", step_metric="steps")

    def record(self, measurements: Measurements) -> None:
        self._run.log(dict(measurements))

    def close(self) -> None:
        self._run.finish()
