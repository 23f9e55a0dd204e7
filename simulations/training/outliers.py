"""The wrong data and malicious updates that `outlier_kind` selects."""

from collections.abc import Callable, Mapping

import torch
from torch import Tensor

from p2pnode.errors import ConfigError, ErrorCode
from p2pnode.simulations.training.data import Pairs
from p2pnode.user_code.loading import load_function

DataTransform = Callable[[Tensor, Tensor, int], Pairs]

# Ways in which a member may prepare its data differently. Each takes inputs, labels and the
# number of classes.
DATA_OUTLIERS: Mapping[str, DataTransform] = {
    "shifted": lambda x, y, classes: (x, (y + 1) % classes),
    "inverted": lambda x, y, classes: (x.min() + x.max() - x, y),
    "unnormalized": lambda x, y, classes: (3 * x + 2, y),
    "random": lambda x, y, classes: (
        x,
        torch.randint(classes, y.shape, generator=torch.Generator().manual_seed(0)),
    ),
}
# What a malicious member publishes instead of its difference from the shared model.
MALICIOUS_UPDATES: Mapping[str, Callable[[Tensor], Tensor]] = {
    "opposite": lambda learned: -learned,
    "opposite8": lambda learned: -8 * learned,
    "poison": lambda learned: -100 * learned,  # So large that values are clipped to the limit.
    "noise8": lambda learned: 8 * learned * torch.sign(torch.randn_like(learned)),
}


def user_update(spec: object) -> Callable[[Tensor], Tensor]:
    """Return the user's own function like those in `MALICIOUS_UPDATES`. Raises `ConfigError`."""
    function = load_function("outlier_kind", spec)

    def distort(learned: Tensor) -> Tensor:
        update = function(learned.clone())
        if not (
            isinstance(update, Tensor) and update.shape == learned.shape and update.isfinite().all()
        ):
            raise ConfigError(
                "outlier_kind must return a finite tensor with the shape of its argument",
                code=ErrorCode.INVALID_VALUE,
                subject="outlier_kind",
            )
        return update.to(learned)

    return distort
