"""The next character of a play, where each node has the lines of some speakers, as in LEAF's
Shakespeare (arXiv 1812.01097).

    TEXT=plays.txt p2pnode simulate modest --set task=examples/shakespeare.py:make_task --set split=owners

TEXT is a file of speeches with an empty line between them. The first line of each is its speaker's
name and a colon, as in tinyshakespeare:
https://raw.githubusercontent.com/karpathy/char-rnn/master/data/tinyshakespeare/input.txt
"""

from __future__ import annotations

import os
from pathlib import Path

import torch
from torch import Tensor, nn
from torch.nn.functional import cross_entropy

from p2pnode import ConfigError, Shard, Task

# characters before the one to guess, and from one guess to the next
SEEN = 12
STEP = 3
SAID_MIN = 2000  # characters; who says less has no part. In tinyshakespeare 99 speakers say more
CHARACTERS = 128  # ASCII


def speeches() -> dict[str, str]:
    """All that each speaker says."""
    if not (given := os.environ.get("TEXT")):
        raise ConfigError(
            "there is no play to learn from; name a file in TEXT (examples/shakespeare.py says "
            "which)."
        )
    said = dict[str, str]()
    for speech in Path(given).read_text("utf-8").split("\n\n"):
        speaker, _, words = speech.partition(":\n")
        said[speaker] = said.get(speaker, "") + words + "\n"
    return {speaker: words for speaker, words in said.items() if len(words) >= SAID_MIN}


def samples(words: str) -> tuple[Tensor, Tensor]:
    """Characters (n, SEEN), and the one that follows each row of them (n,)."""
    characters = torch.frombuffer(bytearray(words, "ascii", "replace"), dtype=torch.uint8)
    windows = characters.long().unfold(0, SEEN + 1, STEP)
    return windows[:, :SEEN], windows[:, SEEN]


def make_task(shard: Shard) -> Task:
    said = speeches()
    train = [samples(words[: len(words) * 9 // 10]) for words in said.values()]
    # The end of what each says, for all nodes.
    test = [samples(words[len(words) * 9 // 10 :]) for words in said.values()]
    inputs, targets = (torch.cat(parts) for parts in zip(*train, strict=True))
    speakers = torch.arange(len(train)).repeat_interleave(
        torch.tensor([len(guesses) for _, guesses in train])
    )
    mine = shard.split(targets, owners=speakers)
    return Task(
        nn.Sequential(
            nn.Embedding(CHARACTERS, 8),
            nn.Flatten(),
            nn.Linear(SEEN * 8, 128),
            nn.ReLU(),
            nn.Linear(128, CHARACTERS),
        ),
        train_data=(inputs[mine], targets[mine]),
        test_data=(torch.cat([one for one, _ in test]), torch.cat([one for _, one in test])),
        loss=cross_entropy,
        optimizer=lambda parameters: torch.optim.Adam(parameters, 0.003),
        batch_size=64,
    )
