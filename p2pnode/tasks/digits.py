"""The task `digits`: 1,797 handwritten digits of 8 x 8 pixels, small enough to ship in the package.

`digits.safetensors` holds the images, uint8 from 0 to 16 with shape (1797, 8, 8), and their labels.
The first 1,437 are for training and the last 360 for testing (a fixed, stratified split).

Source: "Optical Recognition of Handwritten Digits", E. Alpaydin and C. Kaynak, UCI Machine Learning
Repository 1998, doi 10.24432/C50P49. This is its test part, as in scikit-learn's `load_digits`.
License: CC BY 4.0 (`digits.LICENSE`).
"""

from functools import cache
from importlib import resources

import torch
from safetensors.torch import load
from torch import Tensor, nn

from p2pnode.protocols.spsa.config import ScalarsConfig
from p2pnode.tasks.balanced import BalancedCrossEntropy
from p2pnode.tasks.task import Shard, Task

TRAIN_SAMPLES = 1437
# Measured on the training images.
PIXEL_MEAN = 4.88
PIXEL_DEVIATION = 6.02
# Clipping at about the initial median |gradient| keeps the heavy tail of the projected gradients
# from ruining the model. At this rate, 4 to 8 nodes (Dirichlet 0.3) learn steadily, although each
# lags up to about 80 steps behind the others.
SCALARS = ScalarsConfig(lr=0.001, epsilon=0.01, scale=2.0)


@cache
def _data() -> tuple[Tensor, Tensor]:
    """Return the normalized images, with shape (1797, 64), and their labels."""
    stored = load(resources.files("p2pnode.tasks").joinpath("digits.safetensors").read_bytes())
    images = (stored["images"].flatten(1).float() - PIXEL_MEAN) / PIXEL_DEVIATION
    return images, stored["labels"].long()


def digits(shard: Shard) -> Task:
    """Return a task for this shard of the digits: a 64-64-10 MLP, trained by SGD with momentum.

    Of 20 combinations of hidden layers, learning rate, momentum and batch size, this one learns
    fastest in `models` mode (four nodes, Dirichlet 0.3, pairwise merges every 20 steps, 24
    partitions).
    """
    images, labels = _data()
    indices = torch.from_numpy(shard.split(labels[:TRAIN_SAMPLES].numpy()))
    model = nn.Sequential(nn.Linear(64, 64), nn.ReLU(), nn.Linear(64, 10))
    return Task(
        model=model,
        train_data=(images[indices], labels[indices]),
        test_data=(images[TRAIN_SAMPLES:], labels[TRAIN_SAMPLES:]),
        loss=BalancedCrossEntropy(labels[indices]),
        optimizer=lambda parameters: torch.optim.SGD(parameters, lr=0.2, momentum=0.9),
        batch_size=32,
        scalars=SCALARS,
        eval_batch_size=1000,
    )
