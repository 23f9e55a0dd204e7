"""Collect what determines a model's function besides its tensors, for peers to compare.

Traits are sent to peers, so they must not depend on local data. A setting is therefore read only if
its meaning is known: any other attribute could be a mean, a class weight or a count. Settings that
only affect training, such as a dropout rate, and layers that are kept local are left out.
"""

import logging
import re
from collections.abc import Collection, Iterator, Mapping, Sequence
from typing import Any

from torch import nn
from torch.nn.modules.dropout import _DropoutNd
from torch.nn.modules.loss import _Loss
from torch.utils.data import Subset

from p2pnode.protocols.encoding import tensors
from p2pnode.protocols.wire.messages import Trait

# Functions that a layer may hold as an attribute.
ACTIVATIONS = frozenset(
    {"relu", "relu6", "leaky_relu", "elu", "selu", "celu", "gelu", "silu", "mish", "softplus"}
    | {"tanh", "sigmoid", "hardtanh", "hardswish", "hardsigmoid", "softsign", "glu", "sin"}
)
# Attributes of torch's own layers.
TORCH_SETTINGS = (
    *("stride", "padding", "padding_mode", "dilation", "kernel_size", "ceil_mode", "output_size"),
    *("eps", "num_groups", "num_heads", "norm_first", "nonlinearity", "mode", "align_corners"),
    *("negative_slope", "alpha", "beta"),
)
# Attributes of other layers, by a part of the name of their class.
SETTINGS_BY_CLASS = {
    "": ("num_heads", "n_heads", "n_head", "nhead", "num_attention_heads"),
    "norm": ("eps", "variance_epsilon"),
    "lora": ("lora_alpha", "alpha", "scale", "scaling"),
}
# Keys in the config of a transformers model.
CONFIG_SETTINGS = (
    *("hidden_act", "hidden_activation", "activation", "activation_function"),
    *("num_attention_heads", "n_head", "n_heads", "rope_theta"),
)
# Variants of one function.
SYNONYMS = {
    **dict.fromkeys(("gelu_new", "gelu_fast", "gelu_python", "gelu_pytorch_tanh"), "gelu"),
    "swish": "silu",
}

log = logging.getLogger(__name__)
PLACEHOLDER_NAME = re.compile(r"LABEL_\d+")  # What transformers calls an unnamed class.


def collect_traits(model: nn.Module, schema: tensors.Schema) -> tuple[Trait, ...]:
    """Return the traits of the layers that are shared with peers. This never raises.

    Args:
        model: The model, which is left unchanged. No other thread may be using it.
        schema: The tensors that are shared with peers.
    """
    traits: list[Trait] = []
    try:
        layers = _shared_layers(model, {spec.name for spec in schema.tensors})
        for path, layer in layers.items():
            traits += (Trait(path, name, value) for name, value in _settings(layer))
    except Exception:  # A layer may hold anything, and the check is no reason to stop a node.
        log.debug("the model's traits are incomplete", exc_info=True)
    return tuple(traits)


def _shared_layers(model: nn.Module, shared: Collection[str]) -> dict[str, nn.Module]:
    """Return the layers that must match on all members, each before its children."""
    parameters = tensors.parameters_of(model)
    shared_ids = {id(value) for name, value in parameters.items() if name in shared}
    local_ids = {id(value) for value in parameters.values() if value.requires_grad} - shared_ids
    excluded: set[nn.Module] = set()
    layers = {}
    for path, layer in tensors.layers_of(model).items():
        ids = {id(value) for value in layer.parameters()}
        if isinstance(layer, _Loss) or (ids and ids <= local_ids):
            excluded.update(layer.modules())
        if isinstance(layer, nn.Sequential):
            excluded.update(_local_activations(layer, local_ids))
        if layer not in excluded and not ids & local_ids:
            layers[path] = layer
    return layers


def _local_activations(sequence: nn.Sequential, local_ids: set[int]) -> Iterator[nn.Module]:
    """Yield the layers without parameters that follow a local layer."""
    is_local = False
    for layer in sequence:
        if ids := {id(value) for value in layer.parameters()}:
            is_local = ids <= local_ids
        elif is_local:
            yield from layer.modules()


def _settings(layer: nn.Module) -> Iterator[tuple[str, str]]:
    attributes = vars(layer)
    if type(layer).__module__.startswith("torch.nn.modules."):
        yield from _torch_settings(layer)
    elif type(layer).__module__.startswith("peft."):
        yield from _lora_settings(attributes)
    else:
        for part, names in SETTINGS_BY_CLASS.items():
            if part in type(layer).__name__.lower():
                yield from _read(attributes, names)
    if type(layer).__module__.startswith("transformers.") and "name_or_path" in attributes:
        config = vars(attributes["config"])
        yield from _read({**config, **(config.get("rope_parameters") or {})}, CONFIG_SETTINGS)
    for name, value in attributes.items():
        if callable(value) and (function := getattr(value, "__name__", "")) in ACTIVATIONS:
            yield name, function


def _torch_settings(layer: nn.Module) -> Iterator[tuple[str, str]]:
    if isinstance(layer, _DropoutNd):
        yield "type", "Identity (dropout)"
    elif isinstance(layer, nn.modules.batchnorm._BatchNorm):  # DDP scripts convert these.
        yield "type", "BatchNorm"
    elif tensors.is_norm(layer) or not (layer._modules or layer._parameters):
        is_empty = isinstance(layer, nn.Sequential)
        yield "type", "Identity" if is_empty else type(layer).__name__
    attributes = dict(vars(layer))
    if (padding := attributes.get("_reversed_padding_repeated_twice")) is not None:
        attributes["padding"] = padding[::-2]  # Also if it was given as "same" or "valid".
    yield from _read(attributes, TORCH_SETTINGS)


def _lora_settings(attributes: Mapping[str, object]) -> Iterator[tuple[str, str]]:
    """Yield the factor of each PEFT adapter. It follows from `lora_alpha` and `use_rslora`."""
    match attributes:
        case {"scaling": dict(factors), "lora_alpha": dict(alphas)}:
            for adapter, factor in factors.items():
                name = "LoRA scaling" if len(factors) == 1 else f"LoRA scaling of '{adapter}'"
                yield name, f"{factor:g} (lora_alpha={alphas[adapter]:g})"


def _read(attributes: Mapping[str, object], names: Collection[str]) -> Iterator[tuple[str, str]]:
    for name in names:
        if text := _format(attributes.get(name)):
            yield name, text


def _format(value: object) -> str:
    """Return a text that is equal for equal settings, such as 2 and (2, 2), or "" if unknown."""
    match value:
        case bool() | str():
            return SYNONYMS.get(str(value), str(value))
        case int() | float():
            return f"{value:g}"
        case [*items] if all(texts := [_format(item) for item in items]):
            return texts[0] if len(set(texts)) == 1 else "x".join(texts)
    return ""


def names_in_data(data: Any) -> tuple[str, ...]:
    """Return the class names of a data set or its loader, as in torchvision, or an empty tuple."""
    if not hasattr(data, "classes"):
        data = getattr(data, "dataset", None)
    while isinstance(data, Subset):  # Any other wrapper may change the labels.
        data = data.dataset
    names: Any = getattr(data, "classes", None)
    is_renumbered = getattr(data, "target_transform", None) is not None
    return tuple(names) if are_names(names) and not is_renumbered else ()


def names_in_config(model: nn.Module) -> tuple[str, ...]:
    """Return the class names in a transformers model's config, or an empty tuple."""
    id2label = getattr(getattr(model, "config", None), "id2label", None)
    if not isinstance(id2label, Mapping) or sorted(id2label) != list(range(len(id2label))):
        return ()
    names = [id2label[index] for index in range(len(id2label))]
    return (
        tuple(names) if are_names(names) and not all(map(PLACEHOLDER_NAME.fullmatch, names)) else ()
    )


def are_names(value: object) -> bool:
    """Return True if `value` is a sequence of strings that can be encoded as UTF-8."""
    if (
        not isinstance(value, Sequence)
        or isinstance(value, str)
        or not all(isinstance(name, str) for name in value)
    ):
        return False
    try:
        return not value or bool("".join(value).encode())
    except UnicodeEncodeError:
        return False
