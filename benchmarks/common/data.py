"""The data sets of the benchmarks.

Files are read from the directory in `P2PNODE_DATA`, and downloaded if they are missing. No member
ever sees the held-out data, not even for validation.
"""

import os
from collections.abc import Sequence
from dataclasses import dataclass
from functools import cache
from pathlib import Path

import numpy as np
import torch
from torch import Tensor
from torch.nn.functional import avg_pool2d

from benchmarks import BenchmarkError
from p2pnode import Shard
from p2pnode.tasks.digits import digits
from p2pnode.tasks.downloads import fetch_file
from p2pnode.tasks.images import fashion_mnist_images, mnist_images

CLASSES = 10
CHARACTERS = 64
SHAKESPEARE_URL = (
    "https://raw.githubusercontent.com/karpathy/char-rnn/master/data/tinyshakespeare/input.txt"
)
SHAKESPEARE_SHA256 = "86c4e6aa9db7c042ec79f339dcb96d42b0075e16b8fc2e86bf0ca57e2dc565ed"

Pairs = tuple[Tensor, Tensor]  # Inputs and targets.


@dataclass(frozen=True, slots=True)
class Images:
    """Labeled images of shape (1, side, side)."""

    training: Pairs
    held_out: Pairs


def provided(name: str) -> Path:
    """Return the path of data that can't be downloaded. Raises `BenchmarkError`."""
    directory = os.environ.get("P2PNODE_DATA")
    if directory is None or not Path(directory, name).exists():
        raise BenchmarkError(
            f"$P2PNODE_DATA/{name} is missing", "follow the setup in benchmarks/README.md"
        )
    return Path(directory, name)


def concatenate(parts: Sequence[Pairs]) -> Pairs:
    """Return the samples of all parts."""
    inputs, targets = zip(*parts, strict=True)
    return torch.cat(inputs), torch.cat(targets)


def shakespeare_bytes() -> bytes:
    """Return the text of Tiny Shakespeare, in ASCII."""
    return fetch_file(
        "text/tinyshakespeare.txt", SHAKESPEARE_URL, SHAKESPEARE_SHA256, gzipped=False
    )


@cache
def shakespeare() -> tuple[Tensor, Tensor]:
    """Return the characters of Tiny Shakespeare: nine tenths, and the held-out rest."""
    content = shakespeare_bytes()
    # Without its only "$", the text has 64 different characters.
    characters = np.frombuffer(content.replace(b"$", b"l"), np.uint8)
    text = torch.from_numpy(np.unique(characters, return_inverse=True)[1].astype(np.uint8))
    end = len(text) * 9 // 10
    return text[:end], text[end:]


@cache
def fashion_mnist() -> Images:
    """Return Fashion-MNIST, with images of shape (1, 28, 28)."""
    data = fashion_mnist_images()
    return Images(
        training=(data.train_images.view(-1, 1, 28, 28), data.train_labels),
        held_out=(data.test_images.view(-1, 1, 28, 28), data.test_labels),
    )


@cache
def mnist() -> Images:
    """Return a part of MNIST, with images of shape (1, 14, 14)."""
    data = mnist_images()
    return Images(
        training=(avg_pool2d(data.train_images.view(-1, 1, 28, 28), 2), data.train_labels),
        held_out=(avg_pool2d(data.test_images.view(-1, 1, 28, 28), 2), data.test_labels),
    )


@cache
def small_digits() -> Images:
    """Return the digits that come with p2pnode, with images of shape (1, 8, 8)."""
    task = digits(Shard(0, 1, 0))
    training, held_out = (
        (images.view(-1, 1, 8, 8), labels) for images, labels in (task.train_data, task.test_data)
    )
    return Images(training, held_out)
