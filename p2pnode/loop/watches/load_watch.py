"""Notice weights that a script loads after its last step, such as the best ones so far.

The rule is that any change since the last step counts, however small, unless p2pnode or an
optimizer has made it. A tensor's version counter shows every in-place operation, which includes
`load_state_dict`. Writes through `.data` bypass it, so a sample of each tensor is compared too.
"""

from collections.abc import Collection

import torch
from torch import Tensor, nn

from p2pnode.learning.hooks.step_hook import StepHook, trains_any
from p2pnode.protocols.encoding.tensors import is_sharded, parameters_of

SAMPLE_SIZE = 32  # Values per tensor.


class LoadWatch(StepHook):
    """Watches the parameters `names` of `model`. Only `check` waits for a GPU.

    Attributes:
        has_loaded: Whether a `check` since the last step has found a change.
        has_other_values: Whether that change shows in the values, and not only in a counter.
    """

    def __init__(self, model: nn.Module, names: Collection[str]) -> None:
        self.has_loaded = False
        self.has_other_values = False
        self._model = model
        self._names = names
        self._find_parameters()
        self.accept()
        # For a script that calls `Swarm.step` only now and then, or before the optimizer.
        self._installed = self.install()

    @property
    def names(self) -> Collection[str]:
        """The watched parameters, without those that a forward pass changes."""
        return self._parameters.keys()

    def after_step(self, optimizer: torch.optim.Optimizer) -> None:
        """Call `on_step` if the optimizer trains a watched parameter."""
        if trains_any(optimizer, self._ids):
            self.on_step()

    def on_step(self) -> None:
        """Take the current weights as the result of training."""
        self.has_loaded = False
        self.has_other_values = False
        self.accept()

    def accept(self) -> None:
        """Take the current weights as unchanged. Call `check` before p2pnode changes them."""
        if any(table.get(key) is not value for table, key, value in self._slots):
            self._find_parameters()
        self._versions = self._read_versions()
        self._samples = self._read_samples()

    def check(self) -> None:
        """Update `has_loaded`. Moving or casting the model is no change."""
        live = parameters_of(self._model)
        is_replaced = any(
            not is_sharded(value) and live.get(name, value) is not value
            for name, value in self._parameters.items()
        )
        samples = self._read_samples()
        is_rewritten = len(samples) == len(self._samples) and any(
            map(_differ, self._samples, samples, strict=True)
        )
        self.has_other_values |= is_rewritten
        self.has_loaded |= is_replaced or is_rewritten or self._read_versions() != self._versions

    def close(self) -> None:
        """Stop watching optimizers."""
        self._installed.close()

    def _find_parameters(self) -> None:
        live = parameters_of(self._model)
        renormalized = {  # Their forward pass changes them, even in an evaluation.
            id(layer.weight)
            for layer in self._model.modules()
            if isinstance(layer, nn.Embedding | nn.EmbeddingBag) and layer.max_norm is not None
        }
        self._parameters = {
            name: value
            for name, value in live.items()
            if name in self._names and id(value) not in renormalized
        }
        self._ids = {id(value) for value in self._parameters.values()}
        self._whole = [value for value in self._parameters.values() if not is_sharded(value)]
        self._addresses: list[int] = []
        self._views: dict[tuple[torch.device, torch.dtype], list[Tensor]] = {}
        # These show a replaced layer or parameter without a walk of the model at every step.
        watched = {id(value) for value in (*self._whole, *self._model.modules())}
        self._slots = [
            (table, key, value)
            for module in self._model.modules()
            for table in (module._modules, module._parameters)
            for key, value in table.items()
            if id(value) in watched
        ]

    def _read_versions(self) -> list[int]:
        return [value._version for value in self._parameters.values()]

    def _read_samples(self) -> list[Tensor]:
        addresses = [value.data_ptr() for value in self._whole]
        if addresses != self._addresses:
            self._addresses = addresses
            self._views = {}
            for value in self._whole:
                self._views.setdefault((value.device, value.dtype), []).append(_sample_view(value))
        return [torch.cat(views) for views in self._views.values()]


def _sample_view(parameter: Tensor) -> Tensor:
    value = parameter.detach()
    while value.dim() > 1 and not value.is_contiguous():
        value = value[0]
    # An odd stride does not hit the same few columns of a matrix.
    return value.flatten()[:: value.numel() // SAMPLE_SIZE | 1]


def _differ(before: Tensor, after: Tensor) -> bool:
    if before.shape != after.shape:  # The memory format has changed, and with it the sample.
        return False
    return not torch.equal(before.to(after).nan_to_num(), after.nan_to_num())
