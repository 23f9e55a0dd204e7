"""The figures that a node hands to its history and to its metric sinks."""

from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path

# The known values by name: `steps`, `train_loss`, `test_accuracy`, `peers`, `bytes_sent` and more.
Measurements = Mapping[str, float]
REPORTED_PREFIX = "reported_"  # Before the name of a metric that a custom training loop reports.


@dataclass(frozen=True, slots=True)
class NodeInfo:
    """The node that the measurements describe. A sink may keep files in `data_dir`."""

    name: str
    peer_id: str
    swarm: str
    data_dir: Path
    run: str = ""  # The name of the run's directory, which differs even if a run is repeated.

    @property
    def label(self) -> str:
        """A name for the measurements of this node in this run."""
        return f"{self.name}-{self.run}" if self.run else self.name
