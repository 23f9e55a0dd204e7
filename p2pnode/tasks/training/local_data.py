"""A loaded task together with the node's data."""

from dataclasses import dataclass

import torch

from p2pnode.tasks.samples import Samples
from p2pnode.tasks.task import Shard, Task


@dataclass(frozen=True, slots=True, kw_only=True)
class UnrestrictedData:
    """Gives unrestricted access to a node's data. A private learner never receives it."""

    task: Task
    shard: Shard
    train: Samples
    test: Samples

    @property
    def device(self) -> torch.device:
        return self.train.device

    @property
    def num_usable_samples(self) -> int:
        """Number of training samples, without those that are skipped as faulty."""
        return len(self.train) - len(self.train.left_out)
