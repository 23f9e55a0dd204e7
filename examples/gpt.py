"""A small GPT that learns to write, a character at a time. Its tests are told as a perplexity.

    TEXT=my-book.txt p2pnode run --task examples/gpt.py:make_task

TEXT is a file of yours: for Shakespeare, say, the Gutenberg edition. Without it, the text is
Python's own documentation.
"""

from __future__ import annotations

import math
import os
from pathlib import Path

import torch
from torch import Tensor, nn
from torch.nn import functional as F
from torch.utils.data import Dataset

from p2pnode import Metric, Shard, Task

LENGTH = 64
WIDTH = 64
HEADS = 4
LAYERS = 2
CHARACTERS = 128  # ASCII; others are read as a question mark, so that all nodes have the same


class GPT(nn.Module):
    """Characters (n, LENGTH) to scores for each one's successor, (n, LENGTH, CHARACTERS)."""

    def __init__(self) -> None:
        super().__init__()
        self.words = nn.Embedding(CHARACTERS, WIDTH)
        self.places = nn.Embedding(LENGTH, WIDTH)
        self.blocks = nn.ModuleList(
            nn.TransformerEncoderLayer(
                WIDTH, HEADS, 4 * WIDTH, 0.0, "gelu", batch_first=True, norm_first=True
            )
            for _ in range(LAYERS)
        )
        self.norm = nn.LayerNorm(WIDTH)
        self.head = nn.Linear(WIDTH, CHARACTERS, bias=False)
        self.head.weight = self.words.weight  # tied: it travels once
        nn.init.normal_(self.words.weight, std=0.02)

    def forward(self, text: Tensor) -> Tensor:
        length = text.shape[1]
        mask = nn.Transformer.generate_square_subsequent_mask(length, device=text.device)
        hidden = self.words(text) + self.places(torch.arange(length, device=text.device))
        for block in self.blocks:
            hidden = block(hidden, src_mask=mask, is_causal=True)
        scores: Tensor = self.head(self.norm(hidden))
        return scores


class Passages(Dataset[tuple[Tensor, Tensor]]):
    """Each passage, and the same one character on."""

    def __init__(self, text: Tensor) -> None:
        self.text = text

    def __len__(self) -> int:
        return (len(self.text) - 1) // LENGTH

    def __getitem__(self, index: int) -> tuple[Tensor, Tensor]:
        passage = self.text[index * LENGTH : (index + 1) * LENGTH + 1]
        return passage[:-1], passage[1:]


def loss(scores: Tensor, text: Tensor) -> Tensor:
    """Mean cross entropy of a character, in nats."""
    return F.cross_entropy(scores.flatten(0, 1), text.flatten())


def written() -> str:
    """The text to learn from."""
    if given := os.environ.get("TEXT"):
        return Path(given).read_text("utf-8")
    from pydoc_data.topics import topics

    return "\n".join(topics.values())


def make_task(shard: Shard) -> Task:
    text = torch.tensor(list(written().encode("ascii", "replace")))
    train = text[: int(0.95 * len(text))]
    test = text[int(0.95 * len(text)) :][: 100 * LENGTH + 1]
    each = len(train) // shard.count
    return Task(
        GPT(),
        train_data=Passages(train[shard.index * each : (shard.index + 1) * each]),
        test_data=Passages(test),
        loss=loss,
        optimizer=lambda parameters: torch.optim.AdamW(parameters, 0.003),
        metric=Metric(loss, "perplexity", lower_is_better=True, of_mean=math.exp),
        schedule=lambda age: min(1.0, (age + 1) / 100),  # warms up
        clip_norm=1.0,
    )
