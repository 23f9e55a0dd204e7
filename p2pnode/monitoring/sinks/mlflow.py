"""Logs a node's measurements to MLflow: a run for each start, in the experiment that has the
swarm's name.

Owns that run. Must never use MLflow's global state, which a user's own loop may use too.
"""

from __future__ import annotations

import time

from mlflow import MlflowClient
from mlflow.entities import Metric

from p2pnode.monitoring.sinks.recorder import Measurements, NodeInfo, step_of


class Mlflow:
    """Sink for MLflow.

    `target`: the tracking server's address; by default MLFLOW_TRACKING_URI, or MLflow's own choice.
    """

    def __init__(self, node: NodeInfo, target: str) -> None:
        self._client = MlflowClient(tracking_uri=target or None)
        known = self._client.get_experiment_by_name(node.swarm)
        experiment = known.experiment_id if known else self._client.create_experiment(node.swarm)
        self._run = self._client.create_run(
            experiment, tags={"peer_id": node.peer_id}, run_name=node.name
        ).info.run_id

    def record(self, measurements: Measurements) -> None:
        """See `MetricSink.record`."""
        now = round(1000 * time.time())
        step = step_of(measurements)
        self._client.log_batch(
            self._run,
            [Metric(name, float(value), now, step) for name, value in measurements.items()],
        )

    def close(self) -> None:
        """See `MetricSink.close`."""
        self._client.set_terminated(self._run)
