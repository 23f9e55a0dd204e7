"""Find the names of a task's classes, ordered by class index.

They come from the task, from its data set (as in torchvision), or from the model's config (as in
transformers).
"""

from collections.abc import Sequence

from p2pnode.errors import ConfigError, ErrorCode
from p2pnode.learning.traits import are_names, names_in_config, names_in_data
from p2pnode.tasks.task import Task


def class_names(task: Task) -> tuple[str, ...]:
    """Return the names of the task's classes, or an empty tuple if they are unknown.

    Raises:
        ConfigError: `Task.classes` is not a list of names.
    """
    if task.classes is not None:
        return _declared_names(task.classes)
    return names_in_data(task.train_data) or names_in_config(task.model)


def _declared_names(classes: object) -> tuple[str, ...]:
    if isinstance(classes, Sequence) and not isinstance(classes, str):
        names = tuple(str(name) for name in classes)
        if are_names(names):
            return names
    raise ConfigError(
        f"the task's classes are {ascii(classes)[:60]}",
        "list their names in order: classes=['cat', 'dog']",
        code=ErrorCode.INVALID_TASK,
        subject="classes",
    )
