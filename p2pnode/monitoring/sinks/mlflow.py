"""Log measurements to MLflow: one run per start, in an experiment named after the swarm.

This avoids MLflow's global state, which the user's training loop may be using.
"""

import time

from mlflow import MlflowClient
from mlflow.entities import LifecycleStage, Metric

from p2pnode.monitoring.sinks.base import global_step
from p2pnode.status.measurements import Measurements, NodeInfo


class Mlflow:
    """A `MetricSink` whose target is the tracking URI. It defaults to MLflow's own default."""

    def __init__(self, node: NodeInfo, target: str) -> None:
        self._client = MlflowClient(tracking_uri=target or None)
        self._run = self._client.create_run(
            self._find_experiment(node.swarm), tags={"peer_id": node.peer_id}, run_name=node.label
        ).info.run_id

    def _find_experiment(self, swarm: str) -> str:
        """Return its id. A deleted experiment keeps its name, so its successor gets a number."""
        name = swarm
        number = 1
        while existing := self._client.get_experiment_by_name(name):
            if existing.lifecycle_stage == LifecycleStage.ACTIVE:
                return str(existing.experiment_id)
            number += 1
            name = f"{swarm}-{number}"
        return str(self._client.create_experiment(name))

    def record(self, measurements: Measurements) -> None:
        now = round(1000 * time.time())
        step = global_step(measurements)
        self._client.log_batch(
            self._run,
            [Metric(name, float(value), now, step) for name, value in measurements.items()],
        )

    def close(self) -> None:
        self._client.set_terminated(self._run)
