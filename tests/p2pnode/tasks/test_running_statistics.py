"""Running statistics belong to the weights they were measured with."""

import torch
from torch import nn

from p2pnode.tasks.running_statistics import measure_statistics
from p2pnode.tasks.samples import Batch


class Frozen(nn.BatchNorm1d):
    """A normalization layer that is never trained, as in a pretrained backbone."""

    def train(self, mode: bool = True) -> Frozen:
        super().train(False)
        return self


def test_measuring_changes_only_the_running_statistics() -> None:
    torch.manual_seed(0)
    model = nn.Sequential(nn.BatchNorm1d(3), nn.Dropout(0.9), Frozen(3))
    inputs = torch.randn(64, 3) * 5 + 2
    before = {name: value.clone() for name, value in model.state_dict().items()}
    measure_statistics(
        model,
        [Batch(inputs[:32], None, 32), Batch(inputs[32:], None, 32), Batch(inputs[:1], None, 1)],
    )
    after = model.state_dict()
    torch.testing.assert_close(after["0.running_mean"], inputs.mean(0))
    assert [name for name in after if not torch.equal(after[name], before[name])] == [
        "0.running_mean",
        "0.running_var",
        "0.num_batches_tracked",
    ]
    assert model[0].momentum == 0.1
