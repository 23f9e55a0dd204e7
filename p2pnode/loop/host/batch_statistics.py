"""Evaluate other weights in a loop's model, whose running statistics fit only its own weights.

Only the calls of torch's normalization functions are changed. So the script may switch the model's
mode, and no layer waits for other ranks.
"""

from collections.abc import Callable, Iterable
from contextlib import AbstractContextManager, nullcontext
from typing import Any

from torch import nn
from torch.nn import functional
from torch.nn.modules.batchnorm import _NormBase
from torch.overrides import TorchFunctionMode

# The argument that makes each function use the statistics of its input.
_USES_INPUT_STATISTICS: dict[Callable[..., Any], str] = {
    functional.batch_norm: "training",
    functional.instance_norm: "use_input_stats",
}


def using_batch_statistics(model: nn.Module) -> AbstractContextManager[object]:
    """Return a context in which the layers that are in training mode now keep normalizing so.

    It applies to the thread that enters it, and changes no buffer.
    """
    layers = [
        layer
        for layer in model.modules()
        if isinstance(layer, _NormBase) and layer.training and layer.running_mean is not None
    ]
    return _BatchStatistics(layers) if layers else nullcontext()


class _BatchStatistics(TorchFunctionMode):
    def __init__(self, layers: Iterable[nn.Module]) -> None:
        super().__init__()
        self._means = {id(layer.running_mean) for layer in layers}

    def __torch_function__(
        self, function: Any, types: Any, args: Any = (), kwargs: Any = None
    ) -> Any:
        kwargs = kwargs or {}
        if function not in _USES_INPUT_STATISTICS:
            return function(*args, **kwargs)
        arguments = dict(zip(("input", "running_mean", "running_var"), args, strict=False)) | kwargs
        inputs = arguments["input"]
        has_several_values = inputs.numel() > inputs.shape[1]
        if id(arguments["running_mean"]) not in self._means or not has_several_values:
            return function(*args, **kwargs)
        changes = {
            "running_mean": None,
            "running_var": None,
            _USES_INPUT_STATISTICS[function]: True,
        }
        return function(**(arguments | changes))
