"""The stages in which a training process loads its task and finds the model to start from."""

import threading
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path

import torch
from torch import nn

from p2pnode.errors import ConfigError, DiskError, ErrorCode
from p2pnode.ipc.messages import TrainerSettings
from p2pnode.ipc.watchdog import Heartbeat
from p2pnode.learning.files.blob_files import OfferedModel, StoredModel, load_blob
from p2pnode.learning.files.checkpoint_file import CheckpointFile, open_checkpoint
from p2pnode.learning.files.initial_buffers import InitialBuffers, SwarmBuffers, copied_weights
from p2pnode.learning.files.initial_frozen import frozen_entries
from p2pnode.learning.files.initial_weights import (
    open_if_equal,
    read_initial_weights,
    write_adapter_config,
    write_initial_weights,
)
from p2pnode.learning.files.model_files import load_state
from p2pnode.learning.sharing import shared_buffer_names
from p2pnode.protocols.encoding.base import Encoding
from p2pnode.protocols.encoding.frozen import FrozenSummary, digest_of_summaries, find_copies
from p2pnode.protocols.encoding.streamed import StreamedModel, converted
from p2pnode.protocols.encoding.tensors import Model, Schema, state_of
from p2pnode.protocols.wire.merkle import Tree
from p2pnode.storage.directory import INITIAL_WEIGHTS_FILE
from p2pnode.tasks.adapter import adapt, bases_of
from p2pnode.tasks.balanced import task_for_mode
from p2pnode.tasks.devices import select_device
from p2pnode.tasks.evaluation import placed, trained_parameters
from p2pnode.tasks.loading import make
from p2pnode.tasks.samples import Samples
from p2pnode.tasks.sharing import shared_schema
from p2pnode.tasks.task import Shard, Task
from p2pnode.tasks.training.local_data import UnrestrictedData
from p2pnode.tasks.training.local_steps import LocalSteps
from p2pnode.tasks.training.rng_state import RandomStream, make_rng
from p2pnode.tasks.training.trial import try_task
from p2pnode.tasks.validation import move_to_device


@dataclass(frozen=True, slots=True, kw_only=True)
class ResumePoint:
    """Where training continues.

    Attributes:
        steps: Number of local steps that the model has seen.
        blob: Merkle tree of the blob that the model was loaded from, if any.
        checkpoint: The checkpoint that has the rest of the training state, if any.
    """

    steps: int
    blob: Tree | None
    checkpoint: CheckpointFile | None


def prepare_device(settings: TrainerSettings, heartbeat: Heartbeat) -> torch.device:
    """Configure torch, and return the device to train on."""
    torch.set_num_threads(settings.threads)
    device = select_device(settings.device)
    if device.type != "cpu":
        # A beat must stand for finished work, not for queued kernels.
        heartbeat.wait_for_device = lambda: torch.accelerator.synchronize(device)
    return device


def load_data(name: str, task: Task, shard: Shard, device: torch.device) -> UnrestrictedData:
    """Move the task's model to `device`, and open its data."""
    move_to_device(name, task, device)
    test = Samples.of(task, "test_data", device)
    train = Samples.of(task, "train_data", device)
    return UnrestrictedData(task=task, shard=shard, train=train, test=test)


def find_schema(
    data: UnrestrictedData,
    settings: TrainerSettings,
    heartbeat: Heartbeat,
    *,
    frozen: Mapping[str, FrozenSummary],
    uses_gradients: bool,
) -> Schema:
    """Return the tensors that peers receive. A trial step shows which buffers are trained."""
    base = digest_of_summaries(frozen)
    if not uses_gradients:
        return shared_schema(data.task, (), base)
    trial = try_task(settings.task, data.task, data.shard, data.train, data.test, heartbeat)
    return shared_schema(data.task, trial.learned, base)


def shared_weights(model: nn.Module, schema: Schema) -> Model:
    """Return the tensors that peers receive, in the schema's dtypes. They are not copies."""
    state = state_of(model, {spec.name for spec in schema.tensors})
    return StreamedModel(
        {spec.name: converted(state[spec.name], spec.dtype) for spec in schema.tensors}
    )


def adopt_initial_weights(
    task: Task,
    schema: Schema,
    directory: Path,
    *,
    frozen: Mapping[str, FrozenSummary],
    is_private: bool,
    entries: Mapping[str, str],
) -> tuple[Model | None, SwarmBuffers]:
    """Load the run's initial weights, or else store the task's own, with `entries` in the header.

    Returns:
        The weights from the file, if there was one, and the run's buffers. Both are loaded.
    """
    model = task.model
    weights = read_initial_weights(directory, schema, frozen)
    if weights is not None:
        load_state(model, weights)
        load_state(model, copied_weights(find_copies(model), weights))
    names = shared_buffer_names(model, task.share, {spec.name for spec in schema.tensors})
    buffers = InitialBuffers(model, names, is_private)
    with suppress(DiskError):  # A node keeps learning with a full disk.
        initial = weights or shared_weights(model, schema)
        entries = {**entries, **frozen_entries(frozen)}
        write_initial_weights(directory, buffers, schema, initial, entries)
    write_adapter_config(directory, model)
    swarm_buffers = buffers.compare(directory, schema)
    load_state(model, swarm_buffers.replacements)
    return weights, swarm_buffers


def make_baseline(
    data: UnrestrictedData,
    settings: TrainerSettings,
    interrupt: threading.Event,
    heartbeat: Heartbeat,
    *,
    directory: Path | None,
) -> LocalSteps:
    """Return the steps of a copy of the model that trains alone.

    The copy comes from a second instance of the task, because a task's optimizer may refer to the
    task's own model.
    """
    model = data.task.model
    twin = make(settings.task, replace(data.shard), settings.init_seed, directory=directory)
    twin = task_for_mode(twin, settings.mode)
    trained = {id(parameter) for parameter in trained_parameters(model)}
    if any(id(parameter) in trained for parameter in twin.model.parameters()):
        raise ConfigError(
            "evaluate_alone needs a second model",
            "create the model inside the task's function",
            code=ErrorCode.CONFLICTING_SETTINGS,
            subject="evaluate_alone",
        )
    placed(twin, data.device)
    if twin.adapter is not None:
        adapt(twin, bases_of(data.task))
    load_state(twin.model, state_of(model))
    rng = make_rng(settings, RandomStream.BATCH_ORDER, 0)
    return LocalSteps(twin, data.train, rng, interrupt, heartbeat)


def resume_model(
    model: nn.Module,
    schema: Schema,
    settings: TrainerSettings,
    *,
    encoding: Encoding,
    last: tuple[Path, int] | None,
    has_ledger: bool,
    warnings: list[str],
) -> ResumePoint:
    """Load the last published model if there is one, or else the checkpoint's.

    With a ledger, the model keeps its initial weights, because the entries are applied to those.

    Raises:
        ConfigError: The checkpoint is the only source of the model, and it cannot be used.
    """
    blob = load_blob(model, schema, encoding, last)
    try:
        checkpoint = open_checkpoint(settings, schema)
    except ConfigError as error:
        if blob is None and not has_ledger:
            raise
        warnings.append(str(error))
        checkpoint = None

    steps = 0
    if blob is not None and last is not None:
        steps = last[1]
        if checkpoint is not None:
            shared = {spec.name for spec in schema.tensors}
            state = state_of(model)
            checkpoint.copy_into(
                {name: state[name] for name in state if name not in shared}, "model"
            )
    elif checkpoint is not None and not has_ledger:
        steps = checkpoint.steps
        checkpoint.copy_into(state_of(model), "model")
    return ResumePoint(steps=steps, blob=blob, checkpoint=checkpoint)


def offer_model(
    weights: Model,
    schema: Schema,
    encoding: Encoding,
    blobs: Path,
    known: Tree | None,
    *,
    needs_blob: bool,
) -> OfferedModel:
    """Write `weights` as a blob, unless `known` already holds them. Raises DiskError.

    Without `needs_blob`, the file of the initial weights is sufficient.
    """
    path = blobs.parent / INITIAL_WEIGHTS_FILE
    if not needs_blob and (file := open_if_equal(path, schema, weights)) is not None:
        return StoredModel(schema, encoding, blobs, file.model(schema))
    try:
        return OfferedModel(schema, encoding, blobs, weights, known)
    except OSError as error:
        raise DiskError(
            f"the model can't be written to {blobs}: {error}",
            "free disk space",
            subject=str(blobs),
        ) from None
