"""Writes a node's measurements for TensorBoard: `tensorboard --logdir DIRECTORY` shows all nodes
that write there.

Owns one directory for each node, with an event file for each start. Uses TensorBoard's own writer,
so that the node's process needs neither TensorFlow nor torch.
"""

from __future__ import annotations

import time
from pathlib import Path

from tensorboard.compat.proto.event_pb2 import Event
from tensorboard.compat.proto.summary_pb2 import Summary
from tensorboard.summary.writer.event_file_writer import EventFileWriter

from p2pnode.monitoring.sinks.recorder import Measurements, NodeInfo, step_of


class TensorBoard:
    """Sink for TensorBoard.

    `target`: the directory, in place of `tensorboard` in the data directory; a relative path begins
    there.
    """

    def __init__(self, node: NodeInfo, target: str) -> None:
        directory = node.data_dir / Path(target or "tensorboard").expanduser()
        self._writer = EventFileWriter(str(directory / node.name.replace("/", "-")))

    def record(self, measurements: Measurements) -> None:
        """See `MetricSink.record`."""
        values = [
            Summary.Value(tag=name, simple_value=value) for name, value in measurements.items()
        ]
        self._writer.add_event(
            Event(wall_time=time.time(), step=step_of(measurements), summary=Summary(value=values))
        )
        self._writer.flush()  # people watch

    def close(self) -> None:
        """See `MetricSink.close`."""
        self._writer.close()
