"""A ResNet with batch normalisation and augmented pictures.

    p2pnode run --task examples/resnet.py:make_task

Running statistics stay at home: after each merge a node measures them again. Pictures are the
digits that come with p2pnode; put your own in their place.
"""

from __future__ import annotations

import torch
from torch import Tensor, nn
from torch.nn import functional as F
from torch.utils.data import Dataset

from p2pnode import Shard, Task
from p2pnode.tasks.digits import digits


class Block(nn.Module):
    """Two convolutions, and a way round them."""

    def __init__(self, before: int, after: int, stride: int) -> None:
        super().__init__()
        self.first = nn.Conv2d(before, after, 3, stride, 1, bias=False)
        self.norm1 = nn.BatchNorm2d(after)
        self.second = nn.Conv2d(after, after, 3, 1, 1, bias=False)
        self.norm2 = nn.BatchNorm2d(after)
        self.short = nn.Sequential(
            nn.Conv2d(before, after, 1, stride, bias=False), nn.BatchNorm2d(after)
        )

    def forward(self, pictures: Tensor) -> Tensor:
        hidden = F.relu(self.norm1(self.first(pictures)))
        return F.relu(self.norm2(self.second(hidden)) + self.short(pictures))


class Shifted(Dataset[tuple[Tensor, Tensor]]):
    """Pictures moved by up to a pixel, another way each time."""

    def __init__(self, pictures: Tensor, labels: Tensor) -> None:
        self.pictures = F.pad(pictures, (1, 1, 1, 1), value=float(pictures.min()))
        self.targets = labels

    def __len__(self) -> int:
        return len(self.targets)

    def __getitem__(self, index: int) -> tuple[Tensor, Tensor]:
        down, right = torch.randint(0, 3, (2,)).tolist()
        return self.pictures[index, :, down : down + 8, right : right + 8], self.targets[index]


def make_task(shard: Shard) -> Task:
    given = digits(shard)  # this node's part of the digits
    (train, labels) = given.train_data
    (test, answers) = given.test_data
    model = nn.Sequential(
        *(nn.Conv2d(1, 16, 3, 1, 1, bias=False), nn.BatchNorm2d(16), nn.ReLU()),
        *(
            Block(16, 16, 1),
            Block(16, 32, 2),
            nn.AdaptiveAvgPool2d(1),
            nn.Flatten(),
            nn.Linear(32, 10),
        ),
    )
    return Task(
        model,
        train_data=Shifted(train.reshape(-1, 1, 8, 8), labels),
        test_data=(test.reshape(-1, 1, 8, 8), answers),
        loss=F.cross_entropy,
        optimizer=lambda parameters: torch.optim.SGD(
            parameters, 0.05, momentum=0.9, weight_decay=5e-4
        ),
        schedule=lambda age: 0.5 ** (age // 2000),
        batch_size=64,
    )
