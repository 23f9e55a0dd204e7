"""Log measurements to MLflow: one run per start, in an experiment named after the swarm.

This avoids MLflow's global state, which the user's training loop may be using.
"""

import time

from mlflow import MlflowClient
from mlflow.entities import Metric

from p2pnode.monitoring.sinks.base import global_step
from p2pnode.status.measurements import Measurements, NodeInfo


class Mlflow:
    """A `MetricSink` whose target is the tracking URI. It defaults to MLflow's own default."""

    def __init__(self, node: NodeInfo, target: str) -> None:
        self._client = MlflowClient(tracking_uri=target or None)
        existing = self._client.get_experiment_by_name(node.swarm)
        experiment = (
            existing.experiment_id if existing else self._client.create_experiment(node.swarm)
        )
        self._run = self._client.create_run(
            experiment, tags={"peer_id": node.peer_id}, run_name=node.label
        ).info.run_id

    def record(self, measurements: Measurements) -> None:
        now = round(1000 * time.time())
        step = global_step(measurements)
        self._client.log_batch(
            self._run,
            [Metric(name, float(value), now, step) for name, value in measurements.items()],
        )

    def close(self) -> None:
        self._client.set_terminated(self._run)
