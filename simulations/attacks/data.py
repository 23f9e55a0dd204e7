"""Attacks that poison the attacker's training data.

Each function takes inputs (samples, ...), labels (samples,) and the number of classes, and returns
new tensors of the same shapes. The attacker then trains normally.
"""

import math

import torch
from torch import Tensor

from p2pnode.errors import ConfigError, ErrorCode

BACKDOOR_CLASS = 0  # The backdoor assigns this class to every marked image.


def labelflip(inputs: Tensor, labels: Tensor, classes: int) -> tuple[Tensor, Tensor]:
    """Change every label `y` to `classes - 1 - y`.

    Sources: Tolpegin et al. 2020 (arXiv 2007.08432); the formula is from Karimireddy et al. 2022.
    """
    return inputs, classes - 1 - labels


def backdoor(inputs: Tensor, labels: Tensor, classes: int) -> tuple[Tensor, Tensor]:
    """Add the trigger to every second image, and label it `BACKDOOR_CLASS`.

    The other half is unchanged, so that accuracy doesn't reveal the attack. Source: BadNets (Gu et
    al. 2017, arXiv 1708.06733).
    """
    chosen = torch.arange(len(labels)) % 2 == 0
    where = chosen.view(-1, *[1] * (inputs.dim() - 1))
    return torch.where(where, with_trigger(inputs), inputs), torch.where(
        chosen, BACKDOOR_CLASS, labels
    )


def is_square_image(inputs: Tensor) -> bool:
    """Return True if each sample could be a square grayscale image."""
    return inputs.is_floating_point() and math.isqrt(inputs[0].numel()) ** 2 == inputs[0].numel()


def with_trigger(images: Tensor) -> Tensor:
    """Return the images with a bright square in the bottom right corner.

    Raises `ConfigError` unless the images are square and grayscale.
    """
    if not is_square_image(images):
        raise ConfigError(
            "a backdoor attack needs square grayscale images, which this task lacks",
            "choose another attack",
            code=ErrorCode.CONFLICTING_SETTINGS,
            subject="attack",
        )
    side = math.isqrt(images[0].numel())
    marked = images.reshape(len(images), side, side).clone()
    width = max(2, side // 8)
    marked[:, -width:, -width:] = images.max()
    return marked.reshape(images.shape)
