"""Measurements that arrive while the node runs: each is a file in a directory, and new ones are
learned from the next epoch on.

    DIRECTORY=measurements p2pnode run --task examples/growing_directory.py:make_task

A file is one line of text: four numbers, and a class from 0 to 2. One that can't be read is left
out, and `p2pnode status` names it. Start with thirty files or more.
"""

from __future__ import annotations

import os
from pathlib import Path

import torch
from torch import Tensor, nn
from torch.nn.functional import cross_entropy
from torch.utils.data import Dataset

from p2pnode import ConfigError, Shard, Task


class Directory(Dataset[tuple[Tensor, int]]):
    """The files of a directory. Its length is asked at each epoch: then it looks for new ones."""

    def __init__(self, directory: Path, *, tests: bool) -> None:
        self.directory = directory
        self.tests = tests
        self.files: list[Path] = []

    def __len__(self) -> int:
        known = set(self.files)
        mine = (
            file
            for file in sorted(self.directory.glob("*.txt"))
            if (hash_of(file) % 5 == 0) == self.tests
        )
        # New ones last: an index is a file for ever.
        self.files += [file for file in mine if file not in known]
        return len(self.files)

    def __getitem__(self, index: int) -> tuple[Tensor, int]:
        *numbers, label = self.files[index].read_text().split()
        return torch.tensor([float(number) for number in numbers]), int(label)


def hash_of(file: Path) -> int:
    """The same for a name in every run: one file in five is for tests."""
    return sum(file.name.encode())


def make_task(shard: Shard) -> Task:
    directory = Path(os.environ.get("DIRECTORY", "measurements"))
    if not any(directory.glob("*.txt")):
        raise ConfigError(
            f"there are no measurements in {directory.absolute()}; put some there, or name "
            "another DIRECTORY."
        )
    return Task(
        nn.Sequential(nn.Linear(4, 32), nn.ReLU(), nn.Linear(32, 3)),
        train_data=Directory(directory, tests=False),
        test_data=Directory(directory, tests=True),
        loss=cross_entropy,
        optimizer=lambda parameters: torch.optim.SGD(parameters, 0.1),
    )
