"""Two loops learn from each other by sparse updates, with BatchNorm and in half precision."""

import math

import pytest
import torch
from torch import nn

from p2pnode.tasks.digits import digits
from p2pnode.tasks.task import Shard
from tests.p2pnode.loop.joining import learn_all_classes
from tests.support.sites import Site

pytestmark = pytest.mark.long


def cnn(seed: int) -> nn.Module:
    torch.manual_seed(seed)
    return nn.Sequential(
        nn.Unflatten(1, (1, 8, 8)),
        nn.Conv2d(1, 8, 3),
        nn.BatchNorm2d(8),
        nn.ReLU(),
        nn.Flatten(),
        nn.Linear(8 * 6 * 6, 10),
    )


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16], ids=str)
def test_loops_with_batch_norm_learn_each_others_classes(
    dtype: torch.dtype, ann: Site, bob: Site
) -> None:
    with ann.join(math.inf, cnn(0).to(dtype)) as creator, bob.join(math.inf, cnn(1)) as newcomer:
        assert creator.status().mode == "sparse"
        learn_all_classes([creator, newcomer], digits(Shard()).train_data, accuracy=0.7)
        assert newcomer.close().is_shared
    assert creator.model[1].weight.dtype == dtype
