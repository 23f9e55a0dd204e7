"""An LSTM that forecasts temperatures, with a regression metric instead of accuracy.

    p2pnode run --task examples/tasks/forecaster.py:make_task

Each node is one weather station. The data is synthetic: a daily and a yearly cycle, plus noise.
"""

import math

import torch
from torch import Tensor, nn
from torch.nn.functional import huber_loss, l1_loss

from p2pnode import Metric, Shard, Task

HISTORY_HOURS = 48
HORIZON_HOURS = 6
MEAN_DEGREES = 10.0
STD_DEGREES = 8.0


class Forecaster(nn.Module):
    """Maps temperatures of shape (n, HISTORY_HOURS) to a forecast of shape (n, HORIZON_HOURS)."""

    def __init__(self) -> None:
        super().__init__()
        self.lstm = nn.LSTM(1, 32, batch_first=True)
        self.head = nn.Linear(32, HORIZON_HOURS)

    def forward(self, degrees: Tensor) -> Tensor:
        scaled = (degrees - MEAN_DEGREES) / STD_DEGREES
        hidden, _ = self.lstm(scaled.unsqueeze(2))
        change: Tensor = self.head(hidden[:, -1])
        return (scaled[:, -1:] + change) * STD_DEGREES + MEAN_DEGREES


def temperatures(hours: int, seed: int) -> Tensor:
    """Return one station's hourly temperatures, in degrees Celsius."""
    rng = torch.Generator().manual_seed(seed)
    hour = torch.arange(hours)
    weather = torch.randn(hours, generator=rng).cumsum(0) * 0.3
    weather -= torch.linspace(0, 1, hours) * weather[-1]  # Remove the drift.
    return (
        MEAN_DEGREES
        + 8 * torch.sin(2 * math.pi * hour / 8766)
        + 4 * torch.sin(2 * math.pi * hour / 24 - 2)
        + weather
    )


def make_task(shard: Shard) -> Task:
    windows = temperatures(4000, shard.index).unfold(0, HISTORY_HOURS + HORIZON_HOURS, 1)
    data = windows[:, :HISTORY_HOURS], windows[:, HISTORY_HOURS:]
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
