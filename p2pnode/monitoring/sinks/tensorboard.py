"""Write measurements for TensorBoard: one directory per node and run, one event file per start.

This uses TensorBoard's own writer, so the node's process needs neither TensorFlow nor torch.
"""

import time
from pathlib import Path

from tensorboard.compat.proto.event_pb2 import Event
from tensorboard.compat.proto.summary_pb2 import Summary
from tensorboard.summary.writer.event_file_writer import EventFileWriter

from p2pnode.monitoring.sinks.base import global_step
from p2pnode.status.measurements import Measurements, NodeInfo


class TensorBoard:
    """A `MetricSink` whose target is the log directory.

    It defaults to `tensorboard`. A relative path starts at the data directory.
    """

    def __init__(self, node: NodeInfo, target: str) -> None:
        directory = node.data_dir / Path(target or "tensorboard").expanduser()
        self._writer = EventFileWriter(str(directory / node.label.replace("/", "-")))

    def record(self, measurements: Measurements) -> None:
        values = [
            Summary.Value(tag=name, simple_value=value) for name, value in measurements.items()
        ]
        self._writer.add_event(
            Event(
                wall_time=time.time(), step=global_step(measurements), summary=Summary(value=values)
            )
        )
        self._writer.flush()  # TensorBoard may be showing this live.

    def close(self) -> None:
        self._writer.close()
