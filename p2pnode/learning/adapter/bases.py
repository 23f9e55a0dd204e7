"""Find the principal axes of layers' inputs, in one pass over some batches.

Each position of a sequence or an image counts by its effect on the loss. A classifier reads only
one position, and the axes of all positions would mostly describe the others. This is the only use
of a backward pass, which begins at the first adapted layer. Without one, all positions count alike.

Neither the inputs nor their covariance are stored: a truncated decomposition is updated with each
batch (Ross et al. 2008, "Incremental learning for robust visual tracking").
"""

import math
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn
from torch.nn.functional import pad
from torch.utils._pytree import tree_leaves

from p2pnode.learning.adapter.layers import CONVOLUTIONS, encode_basis, input_of
from p2pnode.protocols.encoding.tensors import layers_of

# Runs the model on a batch, and returns a number that depends on its outputs, or None.
Forward = Callable[[], Tensor | None]

POSITIONS_MAX = 128  # Per layer and batch. More are sampled by their weight.
KEPT_PER_RANK = 2  # Spare axes make the truncation nearly exact.
SPREAD_MIN = 0.03  # Relative to the first axis. Weaker axes are not amplified further.


class _Call(NamedTuple):
    """`probe` is a zero that was added to the output, so that its gradient is the output's."""

    name: str
    inputs: Tensor
    probe: Tensor


class _Moments:
    """The second moments of one layer's weighted inputs, and the size of its outputs."""

    def __init__(self, layer: Any, rank: int) -> None:
        self._layer = layer
        self._rank = rank
        self._sketch: Tensor | None = None  # Its Gram matrix approximates the inputs'.
        self._weight = 0.0
        self._squared_outputs: list[float] = []

    def add_output(self, output: Tensor) -> None:
        norm = float(torch.linalg.vector_norm(output.float()))
        if math.isfinite(norm):
            self._squared_outputs.append(norm**2 / max(1, output.numel()))

    def add_inputs(self, inputs: Tensor, gradient: Tensor) -> None:
        layer = self._layer
        channels = -1 - len(layer.kernel_size) if isinstance(layer, CONVOLUTIONS) else -1
        weights = torch.linalg.vector_norm(gradient.float(), dim=channels).cpu()
        shape = weights.shape or (1,)
        weights = weights.flatten()
        total = float(weights.sum())
        if not 0 < total < math.inf:
            return
        positions = weights.nonzero().flatten()
        weights = weights[positions]
        if len(positions) > POSITIONS_MAX:  # Stratified sampling.
            offsets = torch.rand(POSITIONS_MAX, device="cpu")
            marks = (torch.arange(POSITIONS_MAX, device="cpu") + offsets) / POSITIONS_MAX
            drawn = torch.searchsorted(weights.double().cumsum(0) / total, marks.double())
            positions = positions[drawn.clamp(max=len(positions) - 1)]
            weights = torch.full((POSITIONS_MAX,), total / POSITIONS_MAX, device="cpu")
        indices = torch.unravel_index(positions.to(inputs.device), shape)
        fields = _receptive_fields(layer, inputs) if gradient.dim() > 1 else inputs[None]
        rows = fields[indices].flatten(1).cpu().double()
        rows = pad(rows, (0, 1), value=float(layer.bias is not None))
        if rows.isfinite().all():
            self._extend(rows * weights.sqrt()[:, None])
            self._weight += total

    def _extend(self, rows: Tensor) -> None:
        if self._sketch is not None:
            rows = torch.cat([self._sketch, rows])
        _, vectors = torch.linalg.eigh(rows @ rows.T)
        self._sketch = vectors.flip(1)[:, : KEPT_PER_RANK * self._rank].T @ rows

    def basis(self, whitening: float) -> Tensor | None:
        """Return shape (rank, inputs + 1), or None if no input has had an effect.

        Coefficients of size 1 change the outputs by about their own size, in every layer.
        """
        if self._sketch is None or not self._sketch.any():
            return None
        _, values, axes = torch.linalg.svd(self._sketch, full_matrices=False)
        spread = values[: self._rank] / math.sqrt(self._weight)
        spread = spread.clamp(min=SPREAD_MIN * spread[0])
        output_size = math.sqrt(sum(self._squared_outputs) / max(1, len(self._squared_outputs)))
        scale = (output_size or 1.0) / (spread ** (1 - whitening)).norm()
        basis: Tensor = axes[: self._rank] * (scale / spread**whitening)[:, None]
        return basis.float()


def _receptive_fields(layer: Any, inputs: Tensor) -> Tensor:
    """Return a view with the inputs of each output position in its last dimensions."""
    if not isinstance(layer, CONVOLUTIONS):
        return inputs
    mode = "constant" if layer.padding_mode == "zeros" else layer.padding_mode
    fields = pad(inputs, layer._reversed_padding_repeated_twice, mode)
    dimensions = len(layer.kernel_size)
    for size, stride, dilation in zip(layer.kernel_size, layer.stride, layer.dilation, strict=True):
        fields = fields.unfold(-dimensions, dilation * (size - 1) + 1, stride)[..., ::dilation]
    return fields.movedim(-1 - 2 * dimensions, -1 - dimensions)


@contextmanager
def _observing(model: nn.Module) -> Iterator[ExitStack]:
    """Freeze the model for this context. The caller adds its hooks to the result."""
    with ExitStack() as undo:
        undo.callback(model.train, model.training)
        model.eval()
        for parameter in model.parameters():
            undo.callback(parameter.requires_grad_, parameter.requires_grad)
            parameter.requires_grad_(False)
        # The fast path of `nn.TransformerEncoder` passes nested tensors.
        undo.callback(
            torch.backends.mha.set_fastpath_enabled, torch.backends.mha.get_fastpath_enabled()
        )
        torch.backends.mha.set_fastpath_enabled(False)
        yield undo


def called_layers(model: nn.Module, forward: Callable[[], object]) -> list[str]:
    """Return the names of the layers that a forward pass calls, in the order of their returns."""
    called: dict[str, None] = {}

    def record(name: str, *_: object) -> None:
        called.pop(name, None)
        called[name] = None

    with _observing(model) as hooks, torch.no_grad():
        for name, layer in layers_of(model).items():
            hooks.enter_context(layer.register_forward_hook(partial(record, name)))
        forward()
    return list(called)


def is_used_elsewhere(model: nn.Module, name: str, forward: Callable[[], object]) -> bool:
    """Return True if the outputs depend on a layer's weight beyond the calls of that layer.

    An export would change those uses too, as in an autoencoder with a transposed weight.
    """
    layer: Any = layers_of(model)[name]
    weight = layer.weight.data

    def outputs() -> list[Tensor]:
        torch.manual_seed(0)
        return [each.float() for each in tree_leaves(forward()) if isinstance(each, Tensor)]

    def hide(*_: object) -> None:
        layer.weight.data = weight.new_zeros(()).expand_as(weight)

    def show(*_: object) -> None:
        layer.weight.data = weight

    with _observing(model) as undo, torch.no_grad():
        expected = outputs()
        undo.callback(show)
        undo.enter_context(layer.register_forward_pre_hook(show))
        undo.enter_context(layer.register_forward_hook(hide))
        hide()
        return not all(
            each.shape == other.shape and each.allclose(other, 1e-3, 1e-5, equal_nan=True)
            for each, other in zip(expected, outputs(), strict=True)
        )


def find_bases(
    model: nn.Module,
    names: Sequence[str],
    forwards: Iterable[Forward],
    *,
    rank: int,
    whitening: float,
) -> dict[str, bytes]:
    """Return the encoded bases of those of the named layers that have an effect on the loss."""
    layers = layers_of(model)
    moments = {name: _Moments(layers[name], rank) for name in names}
    calls: list[_Call] = []

    def observe(name: str, _: nn.Module, args: Any, kwargs: Any, output: Tensor) -> Tensor:
        moments[name].add_output(output.detach())
        probe = torch.zeros_like(output, requires_grad=True)
        calls.append(_Call(name, input_of(args, kwargs).detach().clone(), probe))
        return output + probe if is_tracing else output

    torch.manual_seed(0)
    is_tracing = True
    with _observing(model) as hooks:
        for name in names:
            hook = layers[name].register_forward_hook(partial(observe, name), with_kwargs=True)
            hooks.enter_context(hook)
        for forward in forwards:
            gradients = _trace(forward, calls) if is_tracing else None
            if gradients is None:
                is_tracing = False
                calls.clear()
                with torch.no_grad():
                    forward()
                gradients = [torch.ones_like(call.probe) for call in calls]
            for call, gradient in zip(calls, gradients, strict=True):
                if gradient is not None:
                    moments[call.name].add_inputs(call.inputs, gradient)
            calls.clear()
    bases = {name: each.basis(whitening) for name, each in moments.items()}
    return {name: encode_basis(basis) for name, basis in bases.items() if basis is not None}


def _trace(forward: Forward, calls: Sequence[_Call]) -> Sequence[Tensor | None] | None:
    """Return the gradient of each call's output, or None if the model has no backward pass."""
    with suppress(RuntimeError), torch.enable_grad():  # Such as `.numpy()`, or too little memory.
        objective = forward()
        if not calls:
            return []
        if objective is not None:
            probes = [call.probe for call in calls]
            gradients = torch.autograd.grad(objective, probes, allow_unused=True)
            if any(each is not None and each.any() for each in gradients):
                return gradients
    return None
