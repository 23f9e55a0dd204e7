"""Networks and image shifts that a scenario can substitute for those of its task.

Weights are drawn from torch's global generator, which the caller must have seeded.
"""

import math
from collections.abc import Callable, Sequence
from itertools import pairwise

import torch
from torch import Tensor, nn

from p2pnode.errors import ConfigError, ErrorCode

Shift = Callable[[Tensor], Tensor]


def multilayer_perceptron(inputs: int, hidden: Sequence[int], outputs: int) -> nn.Sequential:
    """Build the ReLU network of Tian et al., with Xavier-uniform weights and zero biases."""
    widths = [inputs, *hidden, outputs]
    layers: list[nn.Module] = [nn.Flatten()]
    for fan_in, fan_out in pairwise(widths):
        linear = nn.Linear(fan_in, fan_out)
        nn.init.xavier_uniform_(linear.weight)
        nn.init.zeros_(linear.bias)
        layers += [linear, nn.ReLU()]
    return nn.Sequential(*layers[:-1])


def convolutional(inputs: int, outputs: int) -> nn.Sequential:
    """Build a small CNN for grayscale images of `inputs` pixels.

    With ten classes, it has 9,226 parameters for 28 x 28 images and 2,026 for 8 x 8 images.

    Raises:
        ConfigError: The images are not square.
    """
    side = _side_length(inputs)
    grid = (side + 3) // 4  # Two strides of 2, each rounded up.
    return nn.Sequential(
        nn.Flatten(),
        nn.Unflatten(1, (1, side, side)),
        nn.Conv2d(1, 8, 5, stride=2, padding=2),
        nn.ReLU(),
        nn.Conv2d(8, 16, 3, stride=2, padding=1),
        nn.ReLU(),
        nn.Flatten(),
        nn.Linear(16 * grid * grid, outputs),
    )


def lenet(inputs: int, hidden: Sequence[int], outputs: int) -> nn.Sequential:
    """Build LeNet-5 (LeCun et al. 1998) with ReLU and max pooling. Its `hidden` is (120, 84).

    Raises:
        ConfigError: The images are not square, or have fewer than 12 x 12 pixels.
    """
    side = _side_length(inputs)
    grid = (side // 2 - 4) // 2
    if grid < 1:
        raise ConfigError(
            f"images of {side} x {side} pixels are too small for LeNet",
            "leave out hidden or convolutional",
            code=ErrorCode.CONFLICTING_SETTINGS,
            subject="convolutional",
        )
    return nn.Sequential(
        nn.Flatten(),
        nn.Unflatten(1, (1, side, side)),
        *(nn.Conv2d(1, 6, 5, padding=2), nn.ReLU(), nn.MaxPool2d(2)),
        *(nn.Conv2d(6, 16, 5), nn.ReLU(), nn.MaxPool2d(2)),
        *multilayer_perceptron(16 * grid * grid, hidden, outputs),
    )


def shift_named(name: str, images: Tensor) -> Shift:
    """Return the distribution shift called `name`. `images` provides the shape and value range."""
    if name == "rotated":
        side = _side_length(images[0].numel())
        return lambda x: torch.rot90(x.reshape(len(x), side, side), 1, (1, 2)).reshape(x.shape)
    ends = float(images.min()) + float(images.max())  # inverted
    return lambda x: ends - x


def _side_length(pixels: int) -> int:
    side = math.isqrt(pixels)
    if side * side != pixels:
        raise ConfigError(
            f"an input of {pixels} values is not a square image",
            "choose another task",
            code=ErrorCode.CONFLICTING_SETTINGS,
        )
    return side
