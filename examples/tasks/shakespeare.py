"""Next-character prediction where each node has the lines of a few speakers.

This follows the Shakespeare data set of LEAF (arXiv 1812.01097).

    export TEXT=plays.txt
    p2pnode simulate gossip --set task=examples/tasks/shakespeare.py:make_task \\
        --set split=owners --set target_accuracy=0

TEXT names a file of speeches that are separated by empty lines. Each speech begins with a line
that holds the speaker's name and a colon, as in tinyshakespeare:
https://raw.githubusercontent.com/karpathy/char-rnn/master/data/tinyshakespeare/input.txt
"""

import os
from pathlib import Path

import torch
from torch import Tensor, nn
from torch.nn.functional import cross_entropy

from p2pnode import Shard, Task
from p2pnode.errors import ConfigError, ErrorCode

CONTEXT_LENGTH = 12
STRIDE = 3
MIN_CHARACTERS = 2000  # Per speaker. In tinyshakespeare, 99 speakers have this many.
CHARACTERS = 128  # ASCII


def speeches() -> dict[str, str]:
    """Return the concatenated lines of each speaker."""
    if not (path := os.environ.get("TEXT")):
        raise ConfigError(
            "no text to train on; set TEXT to a file of plays (see examples/tasks/shakespeare.py).",
            code=ErrorCode.UNREADABLE_FILE,
        )
    lines = dict[str, str]()
    for speech in Path(path).read_text("utf-8").split("\n\n"):
        speaker, _, words = speech.partition(":\n")
        lines[speaker] = lines.get(speaker, "") + words + "\n"
    return {speaker: words for speaker, words in lines.items() if len(words) >= MIN_CHARACTERS}


def samples(words: str) -> tuple[Tensor, Tensor]:
    """Return contexts of shape (n, CONTEXT_LENGTH), and the next characters, of shape (n,)."""
    characters = torch.frombuffer(bytearray(words, "ascii", "replace"), dtype=torch.uint8)
    windows = characters.long().unfold(0, CONTEXT_LENGTH + 1, STRIDE)
    return windows[:, :CONTEXT_LENGTH], windows[:, CONTEXT_LENGTH]


def make_task(shard: Shard) -> Task:
    lines = speeches()
    train = [samples(words[: len(words) * 9 // 10]) for words in lines.values()]
    # All nodes evaluate on the last tenth of every speaker's lines.
    test = [samples(words[len(words) * 9 // 10 :]) for words in lines.values()]
    inputs, targets = (torch.cat(parts) for parts in zip(*train, strict=True))
    speakers = torch.arange(len(train)).repeat_interleave(
        torch.tensor([len(labels) for _, labels in train])
    )
    test_inputs, test_targets = (torch.cat(parts) for parts in zip(*test, strict=True))
    local = shard.split(targets, owners=speakers)
    return Task(
        nn.Sequential(
            nn.Embedding(CHARACTERS, 8),
            nn.Flatten(),
            nn.Linear(CONTEXT_LENGTH * 8, 128),
            nn.ReLU(),
            nn.Linear(128, CHARACTERS),
        ),
        train_data=(inputs[local], targets[local]),
        test_data=(test_inputs, test_targets),
        loss=cross_entropy,
        optimizer=lambda parameters: torch.optim.Adam(parameters, 0.003),
        batch_size=64,
    )
