"""Fold an adapter into the weights of its layers, so that they load into the original model.

Checkpoints and dated models hold only the coefficients. The run's directory has the original
weights and the bases once, so a model can also be exported while its node is not running.

Products are added one at a time, without a matrix multiplication, so that all members get the same
bits.
"""

import json
import os
from collections.abc import Callable, Mapping
from contextlib import suppress
from functools import partial
from pathlib import Path

import torch
from safetensors.torch import load_file
from torch import Tensor, nn

from p2pnode.errors import ConfigError, ErrorCode
from p2pnode.learning.adapter.layers import CHILD, Adaptation
from p2pnode.learning.files.checkpoint_file import CheckpointFile, write_checkpoint
from p2pnode.learning.files.model_files import write_model
from p2pnode.paths import exists
from p2pnode.protocols.encoding.streamed import Source, StreamedModel, StreamedTensor, reader
from p2pnode.protocols.encoding.tensors import buffers_of, named_tensors, parameters_of
from p2pnode.storage.directory import BASE_FILE
from p2pnode.storage.exports import PARTIAL_KEY, WRAPPED_KEY
from p2pnode.storage.safetensors import SEAL, TIED, read_header

BASIS = f"{CHILD}.basis"
COEFFICIENTS = f"{CHILD}.coefficients.weight"
_LAYOUT_KEYS = (PARTIAL_KEY, WRAPPED_KEY, TIED)


def write_base(
    directory: Path, model: nn.Module, adaptation: Adaptation, beat: Callable[[], None]
) -> None:
    """Write what `export_merged` needs, unless the run has it. Raises `DiskError`."""
    path = directory / BASE_FILE
    if exists(path):
        return
    parameters = parameters_of(model)
    tensors = {name: parameters[name].detach() for name in sorted(adaptation.exported)}
    tensors |= _bases(model, adaptation)
    buffers = dict(named_tensors(model)).keys() - parameters.keys()
    layout = adaptation.layout.describe_file({*tensors, *buffers})
    layout.pop(TIED, None)  # Frozen or not, tied parameters are exported under all of their names.
    state = {"transposed": json.dumps(adaptation.layers)}
    write_checkpoint(path, tensors, state, layout | SEAL, beat)


def export_merged(save: Callable[[Path], object], directory: Path, target: Path) -> None:
    """Write the original model's weights, given a function that saves a model of this run.

    Raises:
        ConfigError: The run's base can't be read, or `target` can't be written.
    """
    if not exists(directory / BASE_FILE):
        raise ConfigError(
            f"{directory / BASE_FILE} is missing, so the adapter can't be merged",
            "free disk space, and restart the node",
            code=ErrorCode.DAMAGED_FILE,
        )
    source = target.with_name(f".{target.name}.{os.getpid()}.adapter")
    try:
        save(source)
        _merge_file(source, directory, target)
    finally:
        with suppress(OSError):
            source.unlink()


def _merge_file(source: Path, directory: Path, target: Path) -> None:
    base = CheckpointFile(directory / BASE_FILE)
    state: dict[str, Source] = {name: base.source(name) for name in sorted(base.names)}
    state |= load_file(source)
    saved = read_header(source).metadata
    layout = read_header(base.path).metadata
    metadata = {key: value for key, value in saved.items() if key not in _LAYOUT_KEYS}
    metadata |= {key: layout[key] for key in _LAYOUT_KEYS if key in layout}
    write_model(_merged(state, json.loads(base.state["transposed"])), target, metadata)


def merged_state(model: nn.Module, adaptation: Adaptation) -> StreamedModel:
    """Return the whole `state_dict` of the original model."""
    state = {name: value.detach() for name, value in named_tensors(model)}
    return StreamedModel(_merged(state | _bases(model, adaptation), adaptation.layers))


def _prefix(layer: str) -> str:
    return f"{layer}." if layer else ""


def _bases(model: nn.Module, adaptation: Adaptation) -> dict[str, Tensor]:
    buffers = buffers_of(model)
    return {_prefix(name) + BASIS: buffers[_prefix(name) + BASIS] for name in adaptation.layers}


def _merged(state: Mapping[str, Source], transposed: Mapping[str, bool]) -> dict[str, Source]:
    merged = dict(state)
    tensors = StreamedModel(state)
    for layer, is_layer_transposed in transposed.items():
        prefix = _prefix(layer)
        basis = tensors[prefix + BASIS].cpu()
        coefficients = tensors[prefix + COEFFICIENTS].cpu().to(basis.dtype)
        del merged[prefix + BASIS], merged[prefix + COEFFICIENTS]
        factors = (coefficients, basis[:, :-1])
        if is_layer_transposed:
            factors = (basis[:, :-1].T, coefficients.T)
        merged[f"{prefix}weight"] = _plus_product(state[f"{prefix}weight"], *factors)
        if (bias := state.get(f"{prefix}bias")) is not None:
            merged[f"{prefix}bias"] = _plus_product(bias, coefficients, basis[:, -1:])
    return merged


def _plus_product(source: Source, left: Tensor, right: Tensor) -> StreamedTensor:
    read = partial(_read_sum, reader(source), left, right.contiguous())
    return StreamedTensor(tuple(source.shape), source.dtype, read)


def _read_sum(
    read: Callable[[int, int], Tensor], left: Tensor, right: Tensor, first: int, last: int
) -> Tensor:
    width = right.shape[1]
    rows = left[first // width : -(-last // width)]
    product = rows.new_zeros(len(rows), width)
    for column, row in zip(rows.T, right, strict=True):
        product += torch.outer(column, row)
    original = read(first, last).cpu()
    change = product.view(-1)[first % width : first % width + last - first]
    return (original + change).to(original.dtype)
