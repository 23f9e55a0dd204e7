"""The interface of a metric sink, modeled on Lightning's loggers."""

from typing import Protocol

from p2pnode.status.measurements import Measurements, NodeInfo


class MetricSink(Protocol):
    """A destination for measurements.

    Each sink runs in its own thread, so it may block. If it raises anything but `ConfigError`, the
    node raises an alert and tries the sink again with the next measurements.
    """

    def __init__(self, node: NodeInfo, target: str) -> None:
        """Open the sink.

        Args:
            node: The node that is measured.
            target: The text after the colon in the setting `NAME:TARGET`, or "".

        Raises:
            ConfigError: `target` is invalid. This stops the node from starting.
        """

    def record(self, measurements: Measurements) -> None:
        """Store or send measurements. Called after each evaluation, and at least every 15 s."""

    def close(self) -> None:
        """Flush and release everything. The node waits one second for this."""


def global_step(measurements: Measurements) -> int:
    """Return the x value for a tracker: local steps, or ledger entries in `scalars` mode."""
    return int(measurements.get("steps") or measurements.get("ledger_entries") or 0)
