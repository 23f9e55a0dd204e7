"""The recent losses of a loop."""

import torch

from p2pnode.loop.host.losses import RecentLosses


def test_a_loss_whose_memory_is_reused_keeps_its_value():
    losses = RecentLosses()
    output = torch.zeros(())
    for value in (1.0, 3.0):
        losses.add(output.fill_(value))
    assert losses.mean() == 2.0
