"""Find the linear layer that a model calls last, and report its inputs and its outputs' gradient.

The order of declaration need not be that of the calls. Nor does the order of the forward calls
show the layer: a teacher may run afterward, and checkpointing repeats calls in the backward pass.
So the last layer is the first whose outputs get a gradient.

If that step has skipped a layer, other members or later steps may use it as their head. The last
declared layer then stays, because only that is the same for all.
"""

from collections import defaultdict
from collections.abc import Callable, Collection
from contextlib import ExitStack, suppress
from dataclasses import dataclass
from functools import partial
from weakref import WeakValueDictionary

import torch
from torch import Tensor, nn

from p2pnode.learning.hooks.unsaved import unsaved
from p2pnode.protocols.api.refit import (
    LAYER_CLASSES_MAX,
    LAYER_FEATURES_MAX,
    LAYER_VALUES_MAX,
    TENSOR_NAME_BYTES_MAX,
)
from p2pnode.protocols.encoding.tensors import parameters_of

SEARCH_STEPS_MAX = 10  # Compiled code never shows its layers.


@dataclass(frozen=True, slots=True)
class NamedLayer:
    """A layer with the names of its shared parameters. `bias` is empty if there is none."""

    module: nn.Linear
    weight: str
    bias: str


class LastLayer:
    """Watches a model's last linear layer. Until a step shows it, that is the last declared one.

    Args:
        model: The model.
        shared: The names of its shared parameters.

    Attributes:
        listener: Receives the inputs of each call in training, and the gradient of its outputs.
        has_seen_gradient: True once a step has shown the layer. Compiled code never does.
    """

    def __init__(self, model: nn.Module, shared: Collection[str]) -> None:
        self.listener: Callable[[Tensor, Tensor], None] | None = None
        self.has_seen_gradient = False
        self._has_sequences = False
        self._candidates = [layer for layer in model.modules() if isinstance(layer, nn.Linear)]
        self._layer = self._candidates[-1] if self._candidates else None
        parameters = parameters_of(model).items()
        shared_ids = {id(value) for name, value in parameters if name in shared}
        self._local = {
            layer
            for layer in self._candidates
            if any(each.requires_grad and id(each) not in shared_ids for each in layer.parameters())
        }
        self._named = _name_layers(self._candidates, model, shared)
        self._skipped = set(self._candidates) - {  # Attention only reads its layer's weights.
            layer.out_proj for layer in model.modules() if isinstance(layer, nn.MultiheadAttention)
        }
        self._steps = 0
        self._hooked: list[nn.Linear] = []
        self._hooks = ExitStack()

    @property
    def shared(self) -> nn.Linear | None:
        """The layer, unless it is trained locally."""
        return None if self._layer in self._local else self._layer

    @property
    def named(self) -> NamedLayer | None:
        """The layer, if a refit may replace it."""
        if self.shared is None or self._has_sequences:
            return None
        return self._named.get(self.shared)

    def resume(self) -> None:
        """Watch the next step. Call this between steps."""
        self._steps += 1
        if self._steps > SEARCH_STEPS_MAX:
            self._candidates = []
        watched = [self._layer] if self._layer is not None and self.listener else []
        layers = self._candidates or watched
        if layers != self._hooked:
            self.pause()
            self._hooked = layers
            for layer in layers:
                _watches[id(layer)] = self
                self._hooks.enter_context(unsaved(layer.register_forward_hook(_hook)))

    def pause(self) -> None:
        """Remove the hooks, until the next `resume`."""
        self._hooks.close()
        self._hooked = []

    def close(self) -> None:
        """Watch no more."""
        self.pause()
        self._candidates = []
        self._layer = None

    def on_forward(self, layer: nn.Linear, inputs: Tensor, outputs: Tensor) -> None:
        """Wait for the gradient of a call's outputs."""
        self._skipped.discard(layer)
        with suppress(Exception):  # The outputs may be of any kind, or inside `vmap`.
            if not outputs.requires_grad:
                return
            is_heard = layer is self._layer and layer.training and self.listener is not None
            features = inputs.detach() if is_heard and outputs.dim() == 2 else None
            hook = partial(self._on_gradient, layer, features)
            outputs.register_hook(hook)  # type: ignore[no-untyped-call]

    def _on_gradient(
        self, layer: nn.Linear, features: Tensor | None, gradient: Tensor | None
    ) -> None:
        if self._candidates:
            self._candidates = []
            self._layer = self._layer if self._skipped else layer
            self.has_seen_gradient = True
            self._has_sequences = gradient is not None and gradient.dim() != 2
        if features is None or gradient is None:
            return
        if self.listener is not None and layer is self.shared:
            self.listener(features, gradient)


def _name_layers(
    layers: Collection[nn.Linear], model: nn.Module, shared: Collection[str]
) -> dict[nn.Linear, NamedLayer]:
    """Leave out the layers that are tied, frozen, too large, or more than a product and a sum."""
    names = defaultdict[int, list[str]](list)
    for name, value in parameters_of(model).items():
        names[id(value)].append(name)
    named = {}
    for layer in layers:
        parameters = dict(layer.named_parameters(recurse=False))
        weights = names[id(parameters.get("weight"))]
        biases = [name for name in names[id(parameters.get("bias"))] if name in shared]
        if type(layer).forward is not nn.Linear.forward or len(weights) != 1 or len(biases) > 1:
            continue
        is_small = (layer.in_features + 1) * layer.out_features <= LAYER_VALUES_MAX
        is_small &= layer.in_features <= LAYER_FEATURES_MAX
        is_small &= layer.out_features <= LAYER_CLASSES_MAX
        if is_small and weights[0] in shared and len(weights[0].encode()) < TENSOR_NAME_BYTES_MAX:
            named[layer] = NamedLayer(layer, weights[0], "".join(biases))
    return named


# By the id of their layers. The hook is a plain function, because a script may pass its model to
# `torch.jit.script`, which compiles hooks too.
_watches = WeakValueDictionary[int, LastLayer]()


def _hook(layer: nn.Linear, args: tuple[Tensor], outputs: Tensor) -> None:
    if not torch.jit.is_scripting():  # type: ignore[attr-defined]
        _record(layer, args, outputs)


def _record(layer: nn.Linear, args: tuple[Tensor, ...], outputs: Tensor) -> None:
    if args and not torch.compiler.is_compiling() and (watch := _watches.get(id(layer))):
        watch.on_forward(layer, args[0], outputs)
