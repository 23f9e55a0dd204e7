"""Give a task the `SubspaceAdapter` that it asks for, with the bases of its run.

The member that starts a run finds the bases. They become part of the run's metadata, so they travel
in the header of the initial weights, and members with other bases never exchange updates. The
coefficients start at zero, so a guest builds the initial weights instead of fetching them.
"""

from collections.abc import Callable, Iterator, Mapping
from dataclasses import replace
from fnmatch import fnmatchcase
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn
from torch.utils._pytree import tree_leaves

from p2pnode.errors import ConfigError, ErrorCode
from p2pnode.learning.adapter.bases import called_layers, find_bases, is_used_elsewhere
from p2pnode.learning.adapter.layers import CONVOLUTIONS, Adaptation, attach, find_obstacles
from p2pnode.learning.forward import call_model
from p2pnode.learning.random_state import keeping_random_state
from p2pnode.notices import notify
from p2pnode.protocols.encoding.tensors import layers_of, list_names
from p2pnode.storage.directory import NEW_RUN_HINT
from p2pnode.storage.metadata import ADAPTER_KEY, stored_metadata
from p2pnode.tasks.buffer import buffer_of
from p2pnode.tasks.evaluation import autocast, model_device
from p2pnode.tasks.samples import Batch, Samples
from p2pnode.tasks.task import SubspaceAdapter, Task
from p2pnode.user_code.errors import failure_location

# More layers were no better; see docs/design/learning.md.
DEFAULT_LAYERS = 3
BATCHES = 24  # Of the task's size. As many samples as the calibration of `scalars` mode uses.
# A batch is split into this many, because a backward pass needs more memory than inference.
BATCH_PARTS = 4

Bases = Mapping[str, bytes]  # By the layer's name; see `layers.encode_basis`.


def adapt_for_run(
    task: Task, directory: Path | None, *, is_private: bool, beat: Callable[[], None]
) -> Adaptation | None:
    """Adapt the model as the run in `directory` does, which is None in an open swarm.

    Raises:
        ConfigError: The task's adapter doesn't suit its model, its data, or the run.
    """
    if task.adapter is None:
        return None
    if directory is None:
        raise _invalid(
            "an open swarm has no creator to find the adapter's bases", "use invitations"
        )
    metadata = stored_metadata(directory)
    match metadata and metadata.to_dict().get(ADAPTER_KEY):
        case {"bases": dict(stored)}:
            return adapt(task, stored)
    bases = choose_bases(task, is_private=is_private, beat=beat)
    line = f"adapting {', '.join(name or 'the model' for name in bases)}"
    if task.adapter.public_data is None:
        line += "; all members get the principal components of these layers' inputs on your data"
    notify(line)
    return adapt(task, bases)


def adapt(task: Task, bases: Bases) -> Adaptation:
    """Freeze the task's model, add the adapter, and put untrusted `bases` into its metadata.

    Raises:
        ConfigError: They don't fit the model.
    """
    assert task.adapter is not None
    try:
        adaptation = attach(task.model, bases)
    except ValueError as error:
        raise ConfigError(
            f"the run's adapter doesn't fit your model: {error}",
            "build the same model as the other members",
            NEW_RUN_HINT,
            code=ErrorCode.MODEL_MISMATCH,
            subject="adapter",
        ) from None
    # With its settings, so that a guest with other settings is refused.
    value = {
        "layers": sorted(task.adapter.layers or ()),
        "rank": task.adapter.rank,
        "whitening": task.adapter.whitening,
        "bases": dict(bases),
    }
    task.metadata = {**(task.metadata or {}), ADAPTER_KEY: value}
    return adaptation


def bases_of(task: Task) -> Bases:
    """Return the bases with which `task` was adapted."""
    value: Any = (task.metadata or {})[ADAPTER_KEY]
    return dict(value["bases"])


def choose_bases(task: Task, *, is_private: bool, beat: Callable[[], None] = lambda: None) -> Bases:
    """Select the layers, and find their bases. The model stays as it is. Raises `ConfigError`."""
    adapter = task.adapter
    assert adapter is not None
    samples = _open_samples(task, adapter, is_private=is_private)
    size = -(-task.batch_size // BATCH_PARTS)
    order = np.random.default_rng(0).permutation(len(samples))[: BATCHES * task.batch_size]

    def batches() -> Iterator[Batch]:
        for first in range(0, len(order), size):
            beat()
            yield from samples.take_batches(order[first : first + size].tolist(), size)

    try:
        with keeping_random_state(task.model):
            # A loss may hold facts about private data, such as the frequencies of the classes.
            return _find(task, batches, uses_loss=not (task.reward or is_private))
    except ConfigError:
        raise
    except Exception as error:
        raise _invalid(f"finding the adapter's bases failed {failure_location(error)}") from error


def _open_samples(task: Task, adapter: SubspaceAdapter, *, is_private: bool) -> Samples:
    device = model_device(task.model)
    if adapter.public_data is not None:
        return Samples.of(replace(task, train_data=adapter.public_data), "train_data", device)
    remedy = "pass SubspaceAdapter(public_data=...)"
    if is_private:
        raise ConfigError(
            "the adapter's bases would reveal your data outside of the privacy budget",
            remedy,
            code=ErrorCode.PRIVACY_UNSUPPORTED,
            subject="adapter",
        )
    if buffer_of(task) is not None:
        raise _invalid("a SampleBuffer starts without samples for the adapter's bases", remedy)
    return Samples.of(task, "train_data", device)


def _outputs(task: Task, batch: Batch) -> Any:
    with autocast(task, model_device(task.model)):
        return call_model(task.model, batch.inputs)


def _objective(task: Task, batch: Batch, *, uses_loss: bool) -> Tensor | None:
    """Return the loss if it has a gradient, or else a random projection of the outputs."""
    outputs = _outputs(task, batch)
    with autocast(task, model_device(task.model)):
        if uses_loss and _has_gradient(loss := task.loss(outputs, batch.targets)):
            return loss
    differentiable = filter(_has_gradient, tree_leaves(outputs))
    parts = [(each * torch.randn_like(each)).sum() for each in differentiable]
    return torch.stack(parts).sum() if parts else None


def _has_gradient(value: object) -> bool:
    return isinstance(value, Tensor) and value.requires_grad


def _find(task: Task, batches: Callable[[], Iterator[Batch]], *, uses_loss: bool) -> Bases:
    model = task.model
    adapter = task.adapter
    assert adapter is not None
    run_model = partial(_outputs, task, next(batches()))
    layers = layers_of(model)
    obstacles = find_obstacles(model)
    called = called_layers(model, run_model)
    for name in obstacles.keys() - called:
        obstacles[name] = obstacles[name] or "the model doesn't call it"
    if adapter.layers is None:
        selected = [name for name in called if name in obstacles and _is_trained(layers[name])]
    else:
        selected = _select(adapter.layers, obstacles)

    while True:
        chosen = [name for name in selected if not obstacles[name]]
        if adapter.layers is None:
            chosen = chosen[-DEFAULT_LAYERS:]
        if not chosen:
            reasons = _describe({name: obstacles[name] for name in selected})
            raise _invalid(
                f"no layer can be adapted: {reasons or 'the model calls none that is trained'}",
                "name linear or convolutional layers in SubspaceAdapter(layers=...)",
            )
        if reused := [name for name in chosen if is_used_elsewhere(model, name, run_model)]:
            obstacles |= dict.fromkeys(reused, "the model also uses its weight elsewhere")
            continue
        forwards = (partial(_objective, task, each, uses_loss=uses_loss) for each in batches())
        bases = find_bases(model, chosen, forwards, rank=adapter.rank, whitening=adapter.whitening)
        if len(bases) == len(chosen):
            break
        obstacles |= dict.fromkeys(set(chosen) - bases.keys(), "it has no effect on the loss")

    if adapter.layers is None:  # Nobody has asked for earlier layers, or for other kinds.
        later = selected[selected.index(chosen[0]) :]
        selected = [name for name in later if isinstance(layers[name], (nn.Linear, *CONVOLUTIONS))]
    if skipped := {name: obstacles[name] for name in selected if obstacles[name]}:
        notify(f"these layers can't be adapted, and stay as they are: {_describe(skipped)}")
    return bases


def _is_trained(layer: nn.Module) -> bool:
    return any(value.requires_grad for value in layer.parameters())


def _select(patterns: Any, names: Mapping[str, object]) -> list[str]:
    """Return the names that match a pattern, or lie inside a layer that does."""

    def matches(name: str, pattern: str) -> bool:
        return fnmatchcase(name, pattern) or fnmatchcase(name, f"{pattern}.*")

    for pattern in patterns:
        if not any(matches(name, pattern) for name in names):
            raise _invalid(
                f"the adapter's '{pattern}' names no layer with parameters",
                f"use names such as '{list(names)[-1]}', or patterns with *",
            )
    return [name for name in names if any(matches(name, pattern) for pattern in patterns)]


def _describe(obstacles: Mapping[str, str]) -> str:
    groups = (
        f"{list_names([name for name in obstacles if obstacles[name] == reason])} ({reason})"
        for reason in dict.fromkeys(obstacles.values())
    )
    return "; ".join(groups)


def _invalid(message: str, *hints: str) -> ConfigError:
    return ConfigError(message, *hints, code=ErrorCode.INVALID_TASK, subject="adapter")
