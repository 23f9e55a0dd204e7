"""Build a task again without a node, and load an exported model into it.

An export lacks the frozen parameters, so they come from the task function. They are checked against
the run's, because a model with other frozen values would be wrong without failing.
"""

from pathlib import Path

import torch
from safetensors.torch import load_file
from torch import nn

from p2pnode.errors import ConfigError, ErrorCode
from p2pnode.learning.files.checkpoint_file import CheckpointFile
from p2pnode.learning.files.initial_frozen import describe_frozen_mismatch
from p2pnode.paths import exists
from p2pnode.protocols.encoding.frozen import find_copies, summarize_frozen
from p2pnode.protocols.encoding.tensors import State, list_names, named_tensors, parameters_of
from p2pnode.storage.directory import INITIAL_WEIGHTS_FILE
from p2pnode.tasks.evaluation import placed
from p2pnode.tasks.loading import make
from p2pnode.tasks.task import Shard, Task


def restore_task(spec: str, shard: Shard, *, seed: int, directory: Path, export: Path) -> Task:
    """Return the task on the CPU, with the weights of the safetensors file `export`.

    Args:
        spec: The name of the task function.
        shard: The node's part of the data.
        seed: The seed of the swarm's initial weights.
        directory: The directory of the exported run.
        export: A file that `p2pnode export` has written.

    Raises:
        ConfigError: The task function failed, or its model is not that of the run.
    """
    initial_path = directory / INITIAL_WEIGHTS_FILE
    has_creator = exists(initial_path)  # An open swarm has neither that file nor metadata.
    task = make(spec, shard, seed, first_order=False, directory=directory if has_creator else None)
    model = placed(task, torch.device("cpu"))
    if task.adapter is not None:
        model.requires_grad_(False)  # As in the run. The export has the adapted layers.
    weights = load_file(export)
    difference = _find_difference(model, weights)
    if not difference and has_creator:
        difference, _ = describe_frozen_mismatch(initial_path, summarize_frozen(model)) or ("", [])
    if difference:
        raise ConfigError(
            f"task '{spec}' doesn't build the run's model: {difference}",
            "pass the run's task with --task",
            code=ErrorCode.MODEL_MISMATCH,
            subject="task",
        )
    if has_creator and (copies := find_copies(model)):  # Such as a teacher.
        initial = CheckpointFile(initial_path)
        sources = {name: f"model.{source}" for name, source in copies.items()}
        weights |= {
            name: initial.tensor(source)
            for name, source in sources.items()
            if source in initial.names
        }
    for name, live in named_tensors(model):
        # An expanded buffer can't be overwritten, and never changes.
        if name in weights and not torch.equal(live, weights[name].to(live.dtype)):
            live.copy_(weights[name])
    return task


def _find_difference(model: nn.Module, weights: State) -> str:
    shapes = {name: value.shape for name, value in named_tensors(model)}
    trained = [name for name, value in parameters_of(model).items() if value.requires_grad]
    if names := [name for name in weights if name not in shapes]:
        return f"it lacks {list_names(names)}"
    if names := [name for name in trained if name not in weights]:
        return f"the run lacks {list_names(names)}"
    if names := [name for name, value in weights.items() if value.shape != shapes[name]]:
        return f"the shapes of {list_names(names)} differ"
    return ""
