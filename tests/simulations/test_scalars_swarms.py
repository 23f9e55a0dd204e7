"""More members never make a model that learns from scalars worse than its start."""

from functools import partial

import pytest
import torch
from torch import nn
from torch.nn.functional import cross_entropy

import p2pnode
from p2pnode import Shard, SubspaceAdapter, Task

pytestmark = pytest.mark.slow


def pretrained_head(shard: Shard, adapter: SubspaceAdapter | None) -> Task:
    """Like a language model's features, these share a mean that holds most of the curvature."""
    generator = torch.Generator().manual_seed(0)
    features = torch.randn(4000, 16, generator=generator)
    labels = (features[:, 0] + features[:, 1] > 0).long()
    features[:, 2:] += 3
    model = nn.Linear(16, 2)
    model.load_state_dict({"weight": torch.zeros(2, 16), "bias": torch.zeros(2)})
    model.weight.data[1, 0] = 1
    mine = 1000 + shard.split(labels[1000:])
    data = (features[mine], labels[mine]), (features[:1000], labels[:1000])
    return Task(model, *data, cross_entropy, torch.optim.SGD, adapter=adapter)


@pytest.mark.parametrize(("adapter", "final_min"), [(None, 0.8), (SubspaceAdapter(), 0.95)])
def test_sixteen_members_with_skewed_labels_stay_above_their_start(
    adapter: SubspaceAdapter | None, final_min: float
) -> None:
    task = partial(pretrained_head, adapter=adapter)
    keys = {"nodes": 16, "alpha": 2.0, "steps": 500, "evaluate_s": 3.0}
    [[run]] = p2pnode.simulate(task, mode="scalars", **keys).runs.values()
    worst = [point.accuracy_min for point in run.series]
    assert min(worst) > worst[0] - 0.07
    assert worst[-1] > final_min
