"""Nodes whose tasks each load a whole data set keep one copy of it."""

import torch
from torch import nn
from torch.utils.data import Subset, TensorDataset

import p2pnode


def test_equal_arrays_are_shared_and_others_are_kept() -> None:
    loaded = {}

    def make_task(shard: p2pnode.Shard) -> p2pnode.Task:
        labels = torch.arange(64) % 2
        whole = TensorDataset(torch.full((64, 4096), float(shard.index == 2)), labels)
        loaded.setdefault(shard.index, whole)
        own = Subset(whole, shard.split(labels))
        return p2pnode.Task(nn.Linear(4096, 2), own, own, nn.CrossEntropyLoss(), torch.optim.SGD)

    p2pnode.simulate(make_task, nodes=3, baseline="alone", steps=1, baseline_lr_factors=1)
    first, second, odd = (loaded[index].tensors[0] for index in range(3))
    assert first is second
    assert odd.all()
