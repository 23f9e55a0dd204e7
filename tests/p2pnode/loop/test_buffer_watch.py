"""Buffers that change during training are named once."""

import math

import pytest
import torch
from torch import nn

from p2pnode.learning.refit.averages import Averages
from p2pnode.learning.sharing import select_shared, shared_buffer_names
from p2pnode.loop.watches.buffer_watch import BufferWatch


def test_names_only_learned_buffers_and_only_once(capsys: pytest.CaptureFixture[str]) -> None:
    model = nn.Sequential(nn.Linear(4, 4))
    model.register_buffer("codebook", torch.zeros(8, 4))
    model.register_buffer("mask", torch.tensor([0.1, -math.inf, math.nan]))
    model.register_buffer("counter", torch.tensor(0))
    model.register_buffer("cache", torch.zeros(4), persistent=False)
    names = shared_buffer_names(model, None, select_shared(model, None))
    averages = Averages(model, names, has_local_layers=False)
    watch = BufferWatch(averages, is_pooled=False, copies=())
    for step in range(70):
        dtype = torch.float32 if step < 3 else torch.bfloat16
        model.to(dtype)(torch.randn(8, 4, dtype=dtype))
        model.get_buffer("counter").add_(1)
        model.get_buffer("cache").add_(1)
        if step > 10:
            model.codebook = model.get_buffer("codebook") + 1
        averages.after_step()
        watch.on_step()
    [line, _] = capsys.readouterr().err.splitlines()
    assert [name for name, _ in model.named_buffers() if repr(name) in line] == ["codebook"]
