"""A small character-level GPT, with perplexity as its metric.

    TEXT=my-book.txt p2pnode run --task examples/tasks/gpt.py:make_task

TEXT names any text file. The default is Python's built-in documentation.
"""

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
CHARACTERS = 128  # ASCII, so that all nodes have the same vocabulary. Others become '?'.


class GPT(nn.Module):
    """Maps characters of shape (n, LENGTH) to logits of shape (n, LENGTH, CHARACTERS)."""

    def __init__(self) -> None:
        super().__init__()
        self.token_embedding = nn.Embedding(CHARACTERS, WIDTH)
        self.position_embedding = nn.Embedding(LENGTH, WIDTH)
        self.blocks = nn.ModuleList(
            nn.TransformerEncoderLayer(
                WIDTH, HEADS, 4 * WIDTH, 0.0, "gelu", batch_first=True, norm_first=True
            )
            for _ in range(LAYERS)
        )
        self.norm = nn.LayerNorm(WIDTH)
        self.head = nn.Linear(WIDTH, CHARACTERS, bias=False)
        self.head.weight = self.token_embedding.weight  # Tied weights are sent only once.
        nn.init.normal_(self.token_embedding.weight, std=0.02)

    def forward(self, text: Tensor) -> Tensor:
        length = text.shape[1]
        mask = nn.Transformer.generate_square_subsequent_mask(length, device=text.device)
        hidden = self.token_embedding(text) + self.position_embedding(
            torch.arange(length, device=text.device)
        )
        for block in self.blocks:
            hidden = block(hidden, src_mask=mask, is_causal=True)
        logits: Tensor = self.head(self.norm(hidden))
        return logits


class Passages(Dataset[tuple[Tensor, Tensor]]):
    """Pairs of a passage and the same passage shifted by one character."""

    def __init__(self, text: Tensor) -> None:
        self.text = text

    def __len__(self) -> int:
        return (len(self.text) - 1) // LENGTH

    def __getitem__(self, index: int) -> tuple[Tensor, Tensor]:
        passage = self.text[index * LENGTH : (index + 1) * LENGTH + 1]
        return passage[:-1], passage[1:]


def loss(logits: Tensor, text: Tensor) -> Tensor:
    """Mean cross entropy of a character, in nats."""
    return F.cross_entropy(logits.flatten(0, 1), text.flatten())


def read_text() -> str:
    if path := os.environ.get("TEXT"):
        return Path(path).read_text("utf-8")
    from pydoc_data.topics import topics

    return "\n".join(topics.values())


def make_task(shard: Shard) -> Task:
    text = torch.tensor(list(read_text().encode("ascii", "replace")))
    train = text[: int(0.95 * len(text))]
    test = text[int(0.95 * len(text)) :][: 100 * LENGTH + 1]
    shard_size = len(train) // shard.count
    return Task(
        GPT(),
        train_data=Passages(train[shard.index * shard_size : (shard.index + 1) * shard_size]),
        test_data=Passages(test),
        loss=loss,
        optimizer=lambda parameters: torch.optim.AdamW(parameters, 0.003),
        metric=Metric(loss, "perplexity", lower_is_better=True, of_mean=math.exp),
        schedule=lambda age: min(1.0, (age + 1) / 100),  # Linear warm-up.
        clip_norm=1.0,
    )
