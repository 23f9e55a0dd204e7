"""The data sets of the workloads, and their division among members.

Files are read from the directory in `P2PNODE_DATA`, and downloaded if they are missing. No member
ever sees the held-out data, not even for validation.
"""

from __future__ import annotations

import json
import os
from collections.abc import Sequence
from dataclasses import dataclass
from functools import cache
from pathlib import Path
from typing import Protocol

import numpy as np
import torch
from torch import Tensor

from p2pnode import Shard
from p2pnode.tasks.downloads import fetch_file
from p2pnode.tasks.images import fashion_mnist_images

CLASSES = 10
CHARACTERS = 64
CONTEXT = 32  # Characters per sample.
PASSAGE = 1000  # The text is dealt to the members in passages of this many characters.
HELD_OUT_STRIDE = 3 * CONTEXT  # A third of the held-out text is evaluated.
SHAKESPEARE_URL = (
    "https://raw.githubusercontent.com/karpathy/char-rnn/master/data/tinyshakespeare/input.txt"
)
SHAKESPEARE_SHA256 = "86c4e6aa9db7c042ec79f339dcb96d42b0075e16b8fc2e86bf0ca57e2dc565ed"
HOSPITALS = ("cleveland", "hungarian", "switzerland", "va")

Pairs = tuple[Tensor, Tensor]  # Inputs and targets.


class Source(Protocol):
    """A data set."""

    @property
    def held_out(self) -> Pairs:
        """The samples on which results are measured."""

    def part(self, shard: Shard) -> Pairs:
        """Return one member's training samples."""


@dataclass(frozen=True, slots=True)
class Text:
    """A `Source` of characters, whose targets are the next characters.

    Samples overlap, so they are kept as uint8. There are no labels, and `Shard.alpha` has no
    effect.
    """

    training: Tensor
    held_out: Pairs

    def part(self, shard: Shard) -> Pairs:
        windows = self.training.unfold(0, CONTEXT + 1, 1)
        owners = torch.arange(len(windows)) // PASSAGE % shard.count
        own = windows[owners == shard.index]
        return own[:, :-1], own[:, 1:]


@dataclass(frozen=True, slots=True)
class Images:
    """A `Source` of labeled images."""

    training: Pairs
    held_out: Pairs

    def part(self, shard: Shard) -> Pairs:
        images, labels = self.training
        if shard.count == 1:
            return images, labels
        indices = torch.from_numpy(shard.split(labels.numpy()))
        return images[indices], labels[indices]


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
def shakespeare() -> Text:
    """Return Tiny Shakespeare. Its last tenth is held out."""
    content = shakespeare_bytes()
    # Without its only "$", the text has 64 different characters.
    characters = np.frombuffer(content.replace(b"$", b"l"), np.uint8)
    text = torch.from_numpy(np.unique(characters, return_inverse=True)[1].astype(np.uint8))
    end = len(text) * 9 // 10
    windows = text[end:].unfold(0, CONTEXT + 1, HELD_OUT_STRIDE)
    return Text(text[:end], (windows[:, :-1], windows[:, 1:]))


@cache
def fashion_mnist() -> Images:
    """Return Fashion-MNIST, with images of shape (1, 28, 28)."""
    data = fashion_mnist_images()
    return Images(
        training=(data.train_images.view(-1, 1, 28, 28), data.train_labels),
        held_out=(data.test_images.view(-1, 1, 28, 28), data.test_labels),
    )


def standardized_patients() -> tuple[list[Pairs], list[Pairs]]:
    """Return the hospitals' training data and their test data, standardized in common.

    A hospital that used its own statistics would hide how its patients differ from the others'.
    """
    training, test = zip(*map(_patients, HOSPITALS), strict=True)
    deviation, mean = torch.std_mean(concatenate(training)[0], dim=0)

    def standardize(parts: Sequence[Pairs]) -> list[Pairs]:
        return [((inputs - mean) / deviation, is_ill) for inputs, is_ill in parts]

    return standardize(training), standardize(test)


def _patients(hospital: str) -> list[Pairs]:
    """Return a hospital's training and test data, prepared as in FLamby (arXiv 2210.04620)."""
    directory = Path(os.environ["P2PNODE_DATA"], "heart-disease")
    table = np.genfromtxt(directory / f"processed.{hospital}.data", delimiter=",")
    table = np.delete(table, [10, 11, 12], axis=1)  # Mostly missing outside Cleveland.
    table = table[~np.isnan(table).any(axis=1)]
    chest_pain = table[:, [2]] == [2, 3, 4]
    electrocardiogram = table[:, [6]] == [1, 2]
    inputs = np.column_stack([table[:, [0, 1, 3, 4, 5, 7, 8, 9]], chest_pain, electrocardiogram])
    is_ill = table[:, -1] > 0
    test_rows = json.loads((directory / "test-rows.json").read_text())[hospital]
    is_tested = np.isin(np.arange(len(table)), test_rows)
    return [
        (torch.tensor(inputs[rows]).float(), torch.tensor(is_ill[rows]).long())
        for rows in (~is_tested, is_tested)
    ]
