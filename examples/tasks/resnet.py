"""A ResNet with batch normalization and data augmentation.

    p2pnode run --task examples/tasks/resnet.py:make_task

Members pool their running statistics. They freeze them for the second half of a planned run, and
otherwise once their data differ.

The images are the digits that come with p2pnode; replace them with your own.
"""

import torch
from torch import Tensor, nn
from torch.nn import functional as F
from torch.utils.data import Dataset

from p2pnode import Shard, Task
from p2pnode.tasks.digits import digits


class Block(nn.Module):
    """Two convolutions with a skip connection."""

    def __init__(self, in_channels: int, out_channels: int, stride: int) -> None:
        super().__init__()
        self.conv1 = nn.Conv2d(in_channels, out_channels, 3, stride, 1, bias=False)
        self.norm1 = nn.BatchNorm2d(out_channels)
        self.conv2 = nn.Conv2d(out_channels, out_channels, 3, 1, 1, bias=False)
        self.norm2 = nn.BatchNorm2d(out_channels)
        self.shortcut = nn.Sequential(
            nn.Conv2d(in_channels, out_channels, 1, stride, bias=False),
            nn.BatchNorm2d(out_channels),
        )

    def forward(self, images: Tensor) -> Tensor:
        hidden = F.relu(self.norm1(self.conv1(images)))
        return F.relu(self.norm2(self.conv2(hidden)) + self.shortcut(images))


class Shifted(Dataset[tuple[Tensor, Tensor]]):
    """Images that are randomly shifted by up to one pixel."""

    def __init__(self, images: Tensor, labels: Tensor) -> None:
        self.images = F.pad(images, (1, 1, 1, 1), value=float(images.min()))
        self.targets = labels

    def __len__(self) -> int:
        return len(self.targets)

    def __getitem__(self, index: int) -> tuple[Tensor, Tensor]:
        down, right = torch.randint(0, 3, (2,)).tolist()
        return self.images[index, :, down : down + 8, right : right + 8], self.targets[index]


def make_task(shard: Shard) -> Task:
    data = digits(shard)  # This node's share of the digits.
    train, labels = data.train_data
    test, test_labels = data.test_data
    model = nn.Sequential(
        nn.Conv2d(1, 16, 3, 1, 1, bias=False),
        nn.BatchNorm2d(16),
        nn.ReLU(),
        Block(16, 16, 1),
        Block(16, 32, 2),
        nn.AdaptiveAvgPool2d(1),
        nn.Flatten(),
        nn.Linear(32, 10),
    )
    return Task(
        model,
        train_data=Shifted(train.reshape(-1, 1, 8, 8), labels),
        test_data=(test.reshape(-1, 1, 8, 8), test_labels),
        loss=F.cross_entropy,
        optimizer=lambda parameters: torch.optim.SGD(
            parameters, 0.05, momentum=0.9, weight_decay=5e-4
        ),
        schedule=lambda age: 0.5 ** (age // 2000),
        batch_size=64,
    )
