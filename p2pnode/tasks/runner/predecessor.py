"""Let the model of an earlier run answer `Predict`, until the new architecture is better.

The old architecture is `Task.previous`. Without that, a task with a `SampleBuffer` gets it from the
task function that the earlier run has used, if that still builds it.

A new model that is better on local data may know only this device's classes. So it must also have
been trained by about as many members as the old one, if their data differed.
"""

import logging
import math
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path

from torch import nn

from p2pnode.errors import ConfigError, ErrorCode
from p2pnode.learning.files.checkpoint_file import CheckpointFile
from p2pnode.learning.sparse.keeper import saved_members
from p2pnode.paths import exists
from p2pnode.protocols.encoding.streamed import copy_into
from p2pnode.protocols.encoding.tensors import Schema, state_of
from p2pnode.storage.checkpoints import checkpoint_path
from p2pnode.storage.directory import ROLLBACK_FILE
from p2pnode.storage.runs import data_directory_of, last_checkpoint, read_runs
from p2pnode.tasks.buffer import buffer_of
from p2pnode.tasks.evaluation import Score, trained_parameters
from p2pnode.tasks.task import Task

log = logging.getLogger(__name__)

# In a checkpoint's state.
TASK_KEY = "task"
SUCCEEDED_KEY = "has_succeeded"  # False while a predecessor answers, and None if none was built.


@dataclass(frozen=True, slots=True, kw_only=True)
class Predecessor:
    """The model of an earlier run.

    Attributes:
        run: That run's label.
        members: How many have trained it on different data, or 0.
    """

    model: nn.Module
    run: str
    members: int


def is_better(new: Score, old: Score, *, is_share: bool) -> bool:
    """Return True if the loss is lower, and a metric such as the accuracy is not."""
    if is_share and new[1] is not None and old[1] is not None and new[1] < old[1]:
        return False
    return math.isfinite(new[0]) and not new[0] > old[0]


def find_predecessor(
    task: Task, schema: Schema, directory: Path, *, make_task: Callable[[str], Task]
) -> Predecessor | None:
    """Return the model that should answer in place of that of the run in `directory`, if any.

    Args:
        task: The new task.
        schema: That of its model.
        directory: The new run's directory.
        make_task: Calls the task function with a name.

    Raises:
        ConfigError: There is such a model, but nothing builds its architecture.
    """
    is_wanted = task.previous is not None or buffer_of(task) is not None
    if not is_wanted or exists(directory / ROLLBACK_FILE):
        return None
    for label, file in _earlier_models(directory):
        if file.state.get(SUCCEEDED_KEY) is False:
            continue  # It has never caught up with its own predecessor.
        if task.previous is None and file.schema == schema.digest.hex():
            return None  # The same model starts over.
        model = task.previous or _rebuild(file, make_task)
        if model is None or not _load(model, file):
            raise ConfigError(
                f"predict can't use the trained model of the run '{label}' until this run's is "
                "better, because nothing builds its layers",
                "pass a model with those layers as Task(previous=...)",
                code=ErrorCode.CHECKPOINT_MISMATCH,
                subject="previous",
            )
        return Predecessor(model=model, run=label, members=saved_members(file))
    return None


def _earlier_models(directory: Path) -> Iterator[tuple[str, CheckpointFile]]:
    """Yield the last checkpoint of each other run, the latest first."""
    for run in reversed(read_runs(data_directory_of(directory))):
        if run.directory.name == directory.name:
            continue
        try:
            file = CheckpointFile(checkpoint_path(run.directory, last_checkpoint(run)))
        except OSError, ConfigError:
            log.debug("the run '%s' has no intact model", run.label, exc_info=True)
        else:
            yield run.label, file


def _rebuild(file: CheckpointFile, make_task: Callable[[str], Task]) -> nn.Module | None:
    try:
        return make_task(file.state[TASK_KEY]).model
    except KeyError, ConfigError:
        log.debug("could not call the task function of an earlier run", exc_info=True)
        return None


def _load(model: nn.Module, file: CheckpointFile) -> bool:
    """Return False, and change nothing, unless the model has the checkpoint's layers."""
    live = state_of(model)
    saved = [name.removeprefix("model.") for name in file.names if name.startswith("model.")]
    if any(name not in live or live[name].shape != file.served(name).shape for name in saved):
        return False
    restored = {live[name].data_ptr() for name in saved}
    if any(value.data_ptr() not in restored for value in trained_parameters(model)):
        return False
    for name in saved:
        copy_into(live[name], file.served(name))
    return True
