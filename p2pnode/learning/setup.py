"""Read the facts of a member's `Setup` from its optimizer and from its model's first layer."""

import math
from collections.abc import Collection
from contextlib import ExitStack, suppress

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from p2pnode.learning.hooks.rates import read_rate, scheduled_base
from p2pnode.learning.hooks.unsaved import unsaved
from p2pnode.protocols.api.setup import INPUTS_MIN
from p2pnode.protocols.encoding.tensors import parameters_of

# The first of these that a model calls receives its inputs, after any normalization of its own.
_INPUT_LAYERS = (
    nn.Linear,
    nn.modules.conv._ConvNd,
    nn.RNNBase,
    nn.RNNCellBase,
    nn.modules.batchnorm._BatchNorm,
    nn.Embedding,
    nn.EmbeddingBag,
)


def shared_ids(model: nn.Module, names: Collection[str]) -> set[int]:
    """Return the `id` of each parameter that is shared with peers."""
    return {id(value) for name, value in parameters_of(model).items() if name in names}


def base_rate(optimizer: Optimizer, shared: Collection[int]) -> float:
    """Return the highest base rate of the parameters with these ids, or 0 if it is unknown."""
    rates = (
        read_rate(scheduled_base(group)) or read_rate(group.get("lr"))
        for group in optimizer.param_groups
        if any(id(value) in shared for value in group["params"])
    )
    return max(rates, default=0.0)


class InputMeter:
    """Measures the inputs of the layer that a model calls first.

    The model's own `forward` may never be called, as in Lightning. Nothing is measured in compiled
    code, for integer inputs, or if that layer is trained locally and so may adapt to any scale.

    Attributes:
        count: The number of inputs so far.
    """

    def __init__(self, shared: Collection[int] = ()) -> None:
        self.count = 0
        self._shared = shared
        self._first_layer: nn.Module | None = None
        self._squares = 0.0  # The sum of the inputs' mean squares.

    @property
    def scale(self) -> float:
        """The root mean square of the inputs, or 0 if it is unknown."""
        is_known = self.count >= INPUTS_MIN and math.isfinite(self._squares)
        return math.sqrt(self._squares / self.count) if is_known else 0.0

    def install(self, model: nn.Module) -> ExitStack:
        """Measure the model's forward passes, until the result is closed."""
        handles = ExitStack()
        for layer in model.modules():
            if isinstance(layer, _INPUT_LAYERS):
                handles.enter_context(unsaved(layer.register_forward_pre_hook(self)))
        return handles

    def __call__(self, layer: nn.Module, args: tuple[object, ...]) -> None:
        if torch.compiler.is_compiling() or not self._shared or self.count >= INPUTS_MIN:
            return
        self._first_layer = self._first_layer or layer
        trained = (value for value in layer.parameters() if value.requires_grad)
        if layer is not self._first_layer or any(id(each) not in self._shared for each in trained):
            return
        match args:
            case (Tensor() as batch, *_) if batch.is_floating_point():
                with suppress(RuntimeError):  # It may be sparse or nested, or inside `vmap`.
                    batch_dim = int(isinstance(layer, nn.RNNBase) and not layer.batch_first)
                    count = batch.shape[batch_dim] if batch.dim() > batch_dim + 1 else 1
                    self._squares += count * float(batch.detach().float().square().mean())
                    self.count += count
