"""An LSTM that foretells the next hours of a measurement.

Its tests are told as a mean error in degrees, not as an accuracy.

    p2pnode run --task examples/forecaster.py:make_task

Each node has a station of its own: here made-up temperatures, with a day, a year and weather in
them.
"""

from __future__ import annotations

import math

import torch
from torch import Tensor, nn
from torch.nn.functional import huber_loss, l1_loss

from p2pnode import Metric, Shard, Task

# hours
SEEN = 48
FORETOLD = 6
# degrees
MEAN = 10.0
SPREAD = 8.0


class Forecaster(nn.Module):
    """What was measured, (n, SEEN), to what comes next, (n, FORETOLD); both in degrees."""

    def __init__(self) -> None:
        super().__init__()
        self.lstm = nn.LSTM(1, 32, batch_first=True)
        self.head = nn.Linear(32, FORETOLD)

    def forward(self, degrees: Tensor) -> Tensor:
        scaled = (degrees - MEAN) / SPREAD
        hidden, _ = self.lstm(scaled.unsqueeze(2))
        change: Tensor = self.head(hidden[:, -1])
        return (scaled[:, -1:] + change) * SPREAD + MEAN


def temperatures(hours: int, seed: int) -> Tensor:
    """A station's year."""
    rng = torch.Generator().manual_seed(seed)
    at = torch.arange(hours)
    weather = torch.randn(hours, generator=rng).cumsum(0) * 0.3
    weather -= torch.linspace(0, 1, hours) * weather[-1]  # it comes back
    return (
        MEAN
        + 8 * torch.sin(2 * math.pi * at / 8766)
        + 4 * torch.sin(2 * math.pi * at / 24 - 2)
        + weather
    )


def make_task(shard: Shard) -> Task:
    windows = temperatures(4000, shard.index).unfold(0, SEEN + FORETOLD, 1)
    data = windows[:, :SEEN], windows[:, SEEN:]
    return Task(
        Forecaster(),
        train_data=(data[0][:3000], data[1][:3000]),
        test_data=(data[0][3100:], data[1][3100:]),
        loss=huber_loss,
        optimizer=lambda parameters: torch.optim.Adam(parameters, 0.003),
        metric=Metric(l1_loss, "mean error in degrees", lower_is_better=True),
        clip_norm=1.0,
        batch_size=64,
        eval_batch_size=256,
    )
