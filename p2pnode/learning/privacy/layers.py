"""Refuse layers that DP-SGD can't protect, but that Opacus accepts.

Its validator ignores layers without trained parameters, as in a frozen backbone.
"""

from torch import nn
from torch.nn.modules.batchnorm import _BatchNorm

from p2pnode.errors import ConfigError, ErrorCode

FIX_LAYERS = "use opacus.validators.ModuleValidator.fix(model) on all members"


def check_private_layers(model: nn.Module) -> None:
    """Raise `ConfigError` if a layer, in its current mode, lets samples bypass the noise."""
    for name, layer in model.named_modules():
        if _mixes_samples(layer):
            raise _unsupported(
                f"'{name}' ({type(layer).__name__}) can't be private, since it uses statistics of "
                "several samples",
                "keep it in evaluation mode with fixed statistics",
                "replace it with GroupNorm",
                FIX_LAYERS,
            )
        if getattr(layer, "max_norm", None):
            raise _unsupported(
                f"'{name}' can't be private, since samples change its weights directly",
                "remove its max_norm",
            )


def _mixes_samples(layer: nn.Module) -> bool:
    if isinstance(layer, _BatchNorm):
        return layer.training or layer.running_mean is None
    return layer.training and bool(getattr(layer, "track_running_stats", False))


def _unsupported(message: str, *hints: str) -> ConfigError:
    return ConfigError(message, *hints, code=ErrorCode.PRIVACY_UNSUPPORTED, subject="model")
