"""A data set that grows while the node runs. New files are used from the next epoch on.

    DIRECTORY=measurements p2pnode run --task examples/tasks/growing_directory.py:make_task

Each file holds one sample: four numbers, and a class from 0 to 2. An unreadable file is skipped
and reported by `p2pnode status`. Start with at least thirty files.
"""

import os
from pathlib import Path

import torch
from torch import Tensor, nn
from torch.nn.functional import cross_entropy
from torch.utils.data import Dataset

from p2pnode import Shard, Task
from p2pnode.errors import ConfigError, ErrorCode


class Directory(Dataset[tuple[Tensor, int]]):
    """One sample per file. The node calls `len` before each epoch, which finds new files."""

    def __init__(self, directory: Path, *, is_test_set: bool) -> None:
        self.directory = directory
        self.is_test_set = is_test_set
        self.files: list[Path] = []

    def __len__(self) -> int:
        known = set(self.files)
        for file in sorted(self.directory.glob("*.txt")):
            if file not in known and is_test_file(file) == self.is_test_set:
                self.files.append(file)  # Append only, so that an index keeps its file.
        return len(self.files)

    def __getitem__(self, index: int) -> tuple[Tensor, int]:
        *numbers, label = self.files[index].read_text().split()
        return torch.tensor([float(number) for number in numbers]), int(label)


def is_test_file(file: Path) -> bool:
    """Hold out one file in five, the same ones in every run."""
    return sum(file.name.encode()) % 5 == 0


def make_task(shard: Shard) -> Task:
    directory = Path(os.environ.get("DIRECTORY", "measurements"))
    if not any(directory.glob("*.txt")):
        raise ConfigError(
            f"found no measurements in {directory.absolute()}; add some, or set DIRECTORY to "
            "another directory.",
            code=ErrorCode.UNREADABLE_FILE,
        )
    return Task(
        nn.Sequential(nn.Linear(4, 32), nn.ReLU(), nn.Linear(32, 3)),
        train_data=Directory(directory, is_test_set=False),
        test_data=Directory(directory, is_test_set=True),
        loss=cross_entropy,
        optimizer=lambda parameters: torch.optim.SGD(parameters, 0.1),
    )
