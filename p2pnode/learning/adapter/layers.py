"""Add the adapter's term to linear and convolutional layers.

A layer keeps its class, its name and its weights. It gets a child module and a forward hook.
"""

import math
from collections import Counter
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn
from torch.nn.functional import linear

from p2pnode.learning.files.model_files import ModelLayout
from p2pnode.protocols.encoding.tensors import FLOATS, layers_of, parameters_of, working_dtype

CHILD = "adapter"
CONVOLUTIONS = (nn.Conv1d, nn.Conv2d, nn.Conv3d)
CODE_MAX = 127
SCALE_BYTES = 4
ELEMENT_MAX = 1e6  # Of a peer's basis.


@dataclass(frozen=True, slots=True, kw_only=True)
class Adaptation:
    """What it takes to get the original model's weights back.

    Attributes:
        layers: `is_transposed` for each name of an adapted layer. A layer may have several.
        exported: The parameters that were trained before the model was frozen, or are adapted.
        layout: That of the original model.
    """

    layers: Mapping[str, bool]
    exported: frozenset[str]
    layout: ModelLayout


class Branch(nn.Module):
    """The adapter's part of one layer.

    Attributes:
        basis: Shape (rank, inputs + 1). The last column applies to the bias's constant input.
        coefficients: Maps from the rank to the layer's outputs, in at least float32.
    """

    basis: Tensor

    def __init__(self, layer: Any, basis: Tensor) -> None:
        super().__init__()
        weight = layer.weight
        dtype = working_dtype(weight.dtype)
        self.register_buffer("basis", basis.to(weight.device, dtype), persistent=False)
        outputs = weight.shape[1 if is_transposed(layer) else 0]
        self.coefficients = nn.Linear(len(basis), outputs, bias=False, device="meta")
        self.coefficients.weight = nn.Parameter(self.basis.new_zeros(outputs, len(basis)))


def is_transposed(layer: nn.Module) -> bool:
    """Return True for GPT-2's linear layer, whose weight has the shape (inputs, outputs)."""
    return type(layer).__name__ == "Conv1D" and type(layer).__module__.startswith("transformers.")


def input_of(args: tuple[Any, ...], kwargs: Mapping[str, Any]) -> Tensor:
    """Return the only argument of a layer's call."""
    inputs: Tensor = (*args, *kwargs.values())[0]
    return inputs


def find_obstacles(model: nn.Module) -> dict[str, str]:
    """Return for each layer with parameters why it can't be adapted, or an empty string."""
    layers = {layer: name for name, layer in reversed(layers_of(model).items())}
    own = {layer: list(layer.parameters(recurse=False)) for layer in reversed(layers)}
    owners = Counter(id(value) for values in own.values() for value in values)
    obstacles = {}
    for layer, values in own.items():
        if values:
            is_tied = any(owners[id(value)] > 1 for value in values)
            obstacles[layers[layer]] = _find_obstacle(layer, is_tied=is_tied)
    return obstacles


def _find_obstacle(layer: nn.Module, *, is_tied: bool) -> str:
    forwards = [kind.forward for kind in (nn.Linear, *CONVOLUTIONS)]
    if type(layer).forward not in forwards and not is_transposed(layer):
        return f"a {type(layer).__name__} is no plain linear or convolutional layer"
    if type(layer.weight) is not nn.Parameter or layer.weight.dtype not in FLOATS:
        return "its weight is quantized or computed"
    if getattr(layer, "groups", 1) != 1:
        return "it is a grouped convolution"
    if is_tied:
        return "it shares a parameter with another layer"
    return ""


def encode_basis(basis: Tensor) -> bytes:
    """Return a float32 scale for each row, followed by the rows as int8."""
    scales = basis.abs().amax(1, keepdim=True).clamp(min=torch.finfo().tiny) / CODE_MAX
    codes = (basis / scales).round().to(torch.int8)
    return scales.cpu().numpy().astype("<f4").tobytes() + codes.cpu().numpy().tobytes()


def _decode_basis(data: object, layer: Any) -> Tensor:
    shape = layer.weight.shape
    width = 1 + (shape[0] if is_transposed(layer) else math.prod(shape[1:]))
    if not isinstance(data, bytes):
        raise ValueError("is invalid")
    rank, excess = divmod(len(data), SCALE_BYTES + width)
    if excess or not 0 < rank <= width:
        raise ValueError("has another size")
    scales = np.frombuffer(data, "<f4", rank)
    element_max = min(ELEMENT_MAX, torch.finfo(layer.weight.dtype).max)
    if not (np.abs(scales) <= element_max / (CODE_MAX + 1)).all():  # This also rejects NaN.
        raise ValueError("is out of range")
    codes = np.frombuffer(data, np.int8, offset=SCALE_BYTES * rank).reshape(rank, width)
    basis = torch.from_numpy(codes * scales[:, None])
    if layer.bias is None:
        basis[:, -1] = 0  # The export could not hold it.
    return basis


def attach(model: nn.Module, bases: Mapping[str, object]) -> Adaptation:
    """Freeze a model, and adapt the named layers. Its outputs stay the same.

    Raises:
        ValueError: The untrusted `bases` don't fit. The model is unchanged.
    """
    if not bases:
        raise ValueError("it has no layers")
    layers = layers_of(model)
    obstacles = find_obstacles(model)
    branches = {}
    for name, data in bases.items():
        if obstacle := obstacles.get(name, "your model lacks it"):
            raise ValueError(f"the layer {name!r:.200} can't be adapted, because {obstacle}")
        try:
            branches[name] = Branch(layers[name], _decode_basis(data, layers[name]))
        except ValueError as error:
            raise ValueError(f"the basis of '{name}' {error}") from None

    adapted = {id(value) for name in branches for value in layers[name].parameters()}
    parameters = parameters_of(model).items()
    exported = {name for name, value in parameters if value.requires_grad or id(value) in adapted}
    layout = ModelLayout.of(model)
    model.requires_grad_(False)
    for name, branch in branches.items():
        layers[name].add_module(CHILD, branch)
        # First, so that the user's own hooks see what they would see after an export.
        layers[name].register_forward_hook(_add_term, with_kwargs=True, prepend=True)
    adapted_layers = [layers[name] for name in branches]
    names = {
        name: is_transposed(layer) for name, layer in layers.items() if layer in adapted_layers
    }
    return Adaptation(layers=names, exported=frozenset(exported), layout=layout)


def _add_term(layer: Any, args: tuple[Any, ...], kwargs: dict[str, Any], output: Tensor) -> Tensor:
    inputs = input_of(args, kwargs)
    branch = layer.get_submodule(CHILD)
    dtype = branch.basis.dtype
    axes = branch.basis[:, :-1].to(inputs.dtype)
    offsets = branch.basis[:, -1].to(inputs.dtype)
    if isinstance(layer, CONVOLUTIONS):
        channels = -1 - len(layer.kernel_size)
        kernels = axes.reshape(-1, *layer.weight.shape[1:])
        whitened = layer._conv_forward(inputs, kernels, offsets).movedim(channels, -1)
        term: Tensor = branch.coefficients(whitened.to(dtype)).movedim(-1, channels)
    else:
        term = branch.coefficients(linear(inputs, axes, offsets).to(dtype))
    return output + term.to(output.dtype)
