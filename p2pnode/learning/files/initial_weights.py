"""Read and write the weights that all members of a run start from."""

import json
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path

from safetensors import SafetensorError
from safetensors.torch import load_file
from torch import nn

from p2pnode.errors import ConfigError, ErrorCode, with_hints
from p2pnode.learning.files.checkpoint_file import CheckpointFile, write_checkpoint
from p2pnode.learning.files.initial_buffers import InitialBuffers
from p2pnode.learning.files.initial_frozen import describe_frozen_mismatch
from p2pnode.paths import exists
from p2pnode.protocols.encoding.frozen import FrozenSummary
from p2pnode.protocols.encoding.streamed import (
    Source,
    StreamedModel,
    are_equal,
    check_streamed,
    converted,
    is_finite,
    sources_of,
)
from p2pnode.protocols.encoding.tensors import Model, ModelError, Schema, list_names
from p2pnode.storage import durable
from p2pnode.storage.directory import ADAPTER_FILE, INITIAL_WEIGHTS_FILE, NEW_RUN_HINT
from p2pnode.storage.metadata import check_metadata, header_entries
from p2pnode.storage.safetensors import check_seal, read_header

SAME_MODEL_HINT = "build the same model, with the same library versions and pretrained weights"


def read_initial_weights(
    directory: Path, schema: Schema, frozen: Mapping[str, FrozenSummary]
) -> StreamedModel | None:
    """Return the untrusted initial weights of the run in `directory`, if it has any yet.

    They stay in the file until they are used. `frozen` has the parts of `schema.base`.

    Raises:
        ConfigError: They are invalid, or the run has another model or other metadata.
    """
    check_metadata(schema.metadata, directory)
    path = directory / INITIAL_WEIGHTS_FILE
    if not exists(path):
        return None
    file = CheckpointFile(path)
    if not file.fits(schema, "model"):
        raise ConfigError(
            describe_mismatch(file, schema, frozen),
            code=ErrorCode.MODEL_MISMATCH,
            subject="model",
        )
    weights = file.model(schema)
    try:
        check_streamed(schema, weights)
    except ModelError:
        raise file.unreadable("its weights are not finite") from None
    return weights


def describe_mismatch(
    file: CheckpointFile, schema: Schema, frozen: Mapping[str, FrozenSummary]
) -> str:
    """Describe how the user's `schema` differs from an untrusted file of initial weights."""
    difference = _describe_shared_mismatch(file, schema)
    hints: list[str] = []
    if not difference:
        unknown = "the frozen parameters have other magnitudes, or the layers are in another order"
        difference, hints = describe_frozen_mismatch(file.path, frozen) or (unknown, [])
    return with_hints(
        f"your model differs from the run's: {difference}",
        *(hints or [SAME_MODEL_HINT]),
        f"to train a different model, {NEW_RUN_HINT}",
    )


def _describe_shared_mismatch(file: CheckpointFile, schema: Schema) -> str:
    ours = {spec.name: f"{list(spec.shape)} {spec.dtype}" for spec in schema.tensors}
    stored = {name: file.source(name) for name in file.names if name.startswith("model.")}
    theirs = {
        name.removeprefix("model."): f"{list(each.shape)} {each.dtype}"
        for name, each in stored.items()
    }
    differences = []
    if missing := theirs.keys() - ours.keys():
        differences.append(f"yours lacks {list_names(missing)}")
    if extra := ours.keys() - theirs.keys():
        differences.append(f"the run's lacks {list_names(extra)}")
    if unequal := sorted(
        name for name in ours.keys() & theirs.keys() if ours[name] != theirs[name]
    ):
        first = unequal[0]
        differences.append(
            f"the shape or dtype differs in {list_names(unequal)} (the first is {ours[first]} in "
            f"yours, and {theirs[first]} there)"
        )
    return "; ".join(differences)


def write_initial_weights(
    directory: Path,
    buffers: InitialBuffers,
    schema: Schema,
    state: Model,
    entries: Mapping[str, str] | None = None,
) -> None:
    """Write a run's initial weights and buffers, unless it has some.

    Equal weights give equal bytes, so a newcomer that already has them fetches nothing. `entries`
    are added to the header.

    Raises:
        DiskError: The weights could not be written.
    """
    path = directory / INITIAL_WEIGHTS_FILE
    if not exists(path):
        tensors: dict[str, Source] = {
            f"model.{name}": source for name, source in sources_of(state).items()
        }
        tensors |= buffers.file_tensors()
        metadata = {"schema": schema.digest.hex()} | header_entries(schema.metadata)
        metadata.update(entries or {})
        write_checkpoint(path, tensors, state={}, metadata=metadata, beat=lambda: None)


def write_adapter_config(directory: Path, model: nn.Module) -> None:
    """Write the config of a model's PEFT adapter, if it has one."""
    config = next(iter(getattr(model, "peft_config", {}).values()), None)
    if config is not None:
        adapter = json.dumps(config.to_dict(), indent=1, sort_keys=True, default=sorted)
        with suppress(OSError):  # Only `p2pnode export` needs it.
            durable.write_atomically(directory / ADAPTER_FILE, adapter.encode())


def open_if_equal(path: Path, schema: Schema, state: Model) -> CheckpointFile | None:
    """Open a file of initial weights, or return None unless it has the weights `state`."""
    with suppress(ConfigError):
        file = CheckpointFile(path)
        if file.fits(schema, "model") and are_equal(file.model(schema), state):
            return file
    return None


def write_replaced_weights(original: Path, export: Path, target: Path) -> bytes:
    """Write a copy of the initial weights `original`, with the weights of an exported model.

    Returns:
        The SHA-256 of `target`.

    Raises:
        ValueError: `export` is not a finite model with the same tensors.
        OSError: It can't be read.
        ConfigError: `original` can't be read.
        DiskError: `target` can't be written.
    """
    file = CheckpointFile(original)
    try:
        model = load_file(export)
    except SafetensorError as error:
        raise ValueError(f"it is not a safetensors file ({error})") from None
    check_seal(export)
    tensors: dict[str, Source] = {name: file.source(name) for name in sorted(file.names)}
    for key, initial in tensors.items():
        name = key.removeprefix("model.")
        if name == key:
            continue  # Buffers that are not shared start as they did in the original run.
        if name not in model or tuple(model[name].shape) != tuple(initial.shape):
            raise ValueError(f"it has no tensor '{name}' of shape {list(initial.shape)}")
        tensors[key] = converted(model[name], initial.dtype)
        if not is_finite(StreamedModel({name: tensors[key]})):
            raise ValueError(f"its tensor '{name}' is not finite")
    metadata = read_header(original).metadata
    digest, _ = write_checkpoint(target, tensors, state={}, metadata=metadata, beat=lambda: None)
    return digest
