"""The tasks `fashion-mnist` and `mnist`: 28 x 28 grayscale images in ten classes, and a small MLP.

The arrays are read once per process and shared by all of its tasks, so a simulation of many nodes
holds the data only once.

Sources: Fashion-MNIST (Xiao, Rasul and Vollgraf 2017, arXiv 1708.07747, MIT license) has 60,000
training and 10,000 test images. Of MNIST (LeCun, Cortes and Burges, CC BY-SA 3.0), only the 10,000
test images are used: 8,000 for training and 2,000 for testing. Results are therefore not
comparable with those on the usual split.
"""

import math
from collections.abc import Callable, Sequence
from functools import cache, partial
from typing import NamedTuple

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor, nn

from p2pnode.protocols.spsa.config import ScalarsConfig
from p2pnode.tasks.balanced import BalancedCrossEntropy
from p2pnode.tasks.downloads import fetch_file
from p2pnode.tasks.task import Shard, Task

_SOURCES = {
    "fashion-mnist": "https://github.com/zalandoresearch/fashion-mnist/raw/master/data/fashion/",
    # The mirror that torchvision uses; the original site is closed.
    "mnist": "https://ossci-datasets.s3.amazonaws.com/mnist/",
}
_CONTENT_SHA256 = {
    "fashion-mnist/train-images-idx3-ubyte.gz": (
        "c59f468a2f672dc815687fe0f83887768d799fd8a3f3276145d20f83aa44d888"
    ),
    "fashion-mnist/train-labels-idx1-ubyte.gz": (
        "bad3541b69d912435c50bb6ba87bec294ff4f6a2e1246121d8633921760443d9"
    ),
    "fashion-mnist/t10k-images-idx3-ubyte.gz": (
        "5b4141f0afbad91edebe8549f8fcffe087ea10ca49f1dbef5c9a5cd8815ce37b"
    ),
    "fashion-mnist/t10k-labels-idx1-ubyte.gz": (
        "0402a96d92fd2663957122ceb108a494c5af83dab82d92729df917d7dec38c34"
    ),
    "mnist/t10k-images-idx3-ubyte.gz": (
        "0fa7898d509279e482958e8ce81c8e77db3f2f8254e26661ceb7762c4d494ce7"
    ),
    "mnist/t10k-labels-idx1-ubyte.gz": (
        "ff7bcfd416de33731a308c3f266cc351222c34898ecbeaf847f06e48f7ec33f2"
    ),
}

MNIST_TRAIN_SAMPLES = 8000
# At twice this rate, the loss of four nodes on mnist stalls at 1.7.
SCALARS = ScalarsConfig(lr=0.0005, epsilon=0.01, scale=2.0)
# The first half of the file is easier, so it is split at random, with a fixed seed.
MNIST_SPLIT_SEED = 0
FASHION_MEAN = 0.2860
FASHION_STD = 0.3530
LENET_SIDE_MIN = 16


class LabeledImages(NamedTuple):
    """Normalized float32 images of shape (samples, 784), and their int64 labels."""

    train_images: Tensor
    train_labels: Tensor
    test_images: Tensor
    test_labels: Tensor


@cache
def fashion_mnist_images() -> LabeledImages:
    """Return 60,000 training and 10,000 test images."""
    train = _read("fashion-mnist/train", mean=FASHION_MEAN, std=FASHION_STD)
    test = _read("fashion-mnist/t10k", mean=FASHION_MEAN, std=FASHION_STD)
    return LabeledImages(*train, *test)


@cache
def mnist_images() -> LabeledImages:
    """Return 8,000 training and 2,000 test images."""
    images, labels = _read("mnist/t10k", mean=0.1307, std=0.3081)
    order = torch.from_numpy(np.random.default_rng(MNIST_SPLIT_SEED).permutation(len(labels)))
    train = order[:MNIST_TRAIN_SAMPLES]
    test = order[MNIST_TRAIN_SAMPLES:]
    return LabeledImages(images[train], labels[train], images[test], labels[test])


def fashion_mnist(shard: Shard) -> Task:
    """Return a task for this shard of Fashion-MNIST."""
    return image_task(fashion_mnist_images(), shard, rate=0.1, schedule=inverse_time_decay)


def mnist(shard: Shard) -> Task:
    """Return a task for this shard of MNIST."""
    return image_task(mnist_images(), shard, rate=0.05)


def plain_fashion_mnist(shard: Shard, *, is_small: bool = False) -> Task:
    """Return the task of NIID-Bench (Li et al. 2022, arXiv 2102.02079), with a plain loss.

    With `is_small`, an MLP on 14 x 14 pixels replaces its LeNet.
    """
    images = _fashion_pixels(is_small=is_small)
    indices = torch.from_numpy(shard.split(images.train_labels.numpy()))
    return Task(
        model=(perceptron if is_small else lenet)(images.test_images.shape[1:], classes=10),
        train_data=(images.train_images[indices], images.train_labels[indices]),
        test_data=(images.test_images, images.test_labels),
        loss=nn.functional.cross_entropy,
        optimizer=partial(torch.optim.SGD, lr=0.01, momentum=0.9, weight_decay=1e-5),
        batch_size=64,
    )


@cache
def _fashion_pixels(*, is_small: bool) -> LabeledImages:
    """Return images of shape (samples, 1, side, side), from 0 to 1. Small ones are centered."""
    tensors = []
    for part in ("train", "t10k"):
        images, labels = _read(f"fashion-mnist/{part}", mean=FASHION_MEAN * is_small, std=1.0)
        images = images.view(-1, 1, 28, 28)
        tensors += [nn.functional.avg_pool2d(images, 2) if is_small else images, labels]
    return LabeledImages(*tensors)


def lenet(shape: Sequence[int], classes: int) -> nn.Module:
    """Return LeNet-5 with ReLU and max pooling, for images of (channels, height, width)."""
    channels, height, width = shape
    return nn.Sequential(
        nn.Conv2d(channels, 6, 5),
        nn.MaxPool2d(2),
        nn.ReLU(),
        nn.Conv2d(6, 16, 5),
        nn.MaxPool2d(2),
        nn.ReLU(),
        nn.Flatten(),
        nn.Linear(16 * (height // 4 - 3) * (width // 4 - 3), 120),
        nn.ReLU(),
        nn.Linear(120, 84),
        nn.ReLU(),
        nn.Linear(84, classes),
    )


def perceptron(shape: Sequence[int], classes: int) -> nn.Module:
    """Return an MLP with 64 hidden units, for samples of this shape."""
    hidden = nn.Linear(math.prod(shape), 64)
    return nn.Sequential(nn.Flatten(), hidden, nn.ReLU(), nn.Linear(64, classes))


def inverse_time_decay(age: int) -> float:
    """Return the learning rate factor: 1/2 after 100 steps, and 1/10 from step 900 on.

    It has a floor, because a swarm has no last step.
    """
    return max(0.1, 1 / (1 + age / 100))


def image_task(
    images: LabeledImages, shard: Shard, rate: float, schedule: Callable[[int], float] | None = None
) -> Task:
    """Return a task that trains a 784-128-64-10 MLP by SGD with momentum, at learning rate
    `rate`.
    """
    indices = torch.from_numpy(shard.split(images.train_labels.numpy()))
    return Task(
        model=nn.Sequential(
            nn.Linear(784, 128), nn.ReLU(), nn.Linear(128, 64), nn.ReLU(), nn.Linear(64, 10)
        ),
        train_data=(images.train_images[indices], images.train_labels[indices]),
        test_data=(images.test_images, images.test_labels),
        loss=BalancedCrossEntropy(images.train_labels[indices]),
        optimizer=lambda parameters: torch.optim.SGD(parameters, lr=rate, momentum=0.9),
        scalars=SCALARS,
        schedule=schedule,
        eval_batch_size=1000,
    )


def _read(name: str, *, mean: float, std: float) -> tuple[Tensor, Tensor]:
    """Return images and labels. `mean` and `std` refer to training pixels scaled to [0, 1]."""
    images = read_idx(f"{name}-images-idx3-ubyte.gz", dimensions=3)
    labels = read_idx(f"{name}-labels-idx1-ubyte.gz", dimensions=1)
    flat = images.reshape(len(images), -1).astype(np.float32)
    flat /= 255 * std
    flat -= mean / std
    return torch.from_numpy(flat), torch.from_numpy(labels.astype(np.int64))


def read_idx(name: str, dimensions: int) -> NDArray[np.uint8]:
    """Return the array in a gzipped IDX file, and download the file if necessary.

    The format is: the bytes 0, 0, 8 (for uint8) and the number of dimensions; each dimension as a
    big-endian uint32; the values.

    Raises:
        ConfigError: The file is damaged or unavailable.
    """
    dataset, _, filename = name.partition("/")
    url = _SOURCES[dataset] + filename
    content = fetch_file(name, url, _CONTENT_SHA256[name], gzipped=True)
    shape = np.frombuffer(content, ">u4", count=dimensions, offset=4).tolist()
    return np.frombuffer(content, np.uint8, offset=4 + 4 * dimensions).reshape(shape)
