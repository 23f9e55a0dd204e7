"""Find the names of a task's classes, ordered by class index.

They come from the task, from its data set (as in torchvision), or from the model's config (as in
transformers).
"""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from typing import Any

from torch import nn

from p2pnode.errors import ConfigError, ErrorCode
from p2pnode.tasks.task import Task

PLACEHOLDER_NAME = re.compile(r"LABEL_\d+")  # What transformers calls an unnamed class.


def class_names(task: Task) -> tuple[str, ...]:
    """Return the names of the task's classes, or an empty tuple if they are unknown.

    Raises:
        ConfigError: `Task.classes` is not a list of names.
    """
    if task.classes is not None:
        return _declared_names(task.classes)
    data: Any = task.train_data
    while not hasattr(data, "classes") and hasattr(data, "dataset"):  # Unwrap a `Subset`.
        data = data.dataset
    names: Any = getattr(data, "classes", None)
    return tuple(names) if _are_names(names) else names_in_config(task.model)


def _declared_names(classes: object) -> tuple[str, ...]:
    if isinstance(classes, Sequence) and not isinstance(classes, str):
        names = tuple(str(name) for name in classes)
        if _are_names(names):
            return names
    raise ConfigError(
        f"the task's classes are {ascii(classes)[:60]}; list their names in order: "
        "classes=['cat', 'dog']",
        code=ErrorCode.INVALID_TASK,
        subject="classes",
    )


def names_in_config(model: nn.Module) -> tuple[str, ...]:
    """Return the class names in a transformers model's config, or an empty tuple."""
    id2label = getattr(getattr(model, "config", None), "id2label", None)
    if not isinstance(id2label, Mapping) or sorted(id2label) != list(range(len(id2label))):
        return ()
    names = [id2label[index] for index in range(len(id2label))]
    return (
        tuple(names)
        if _are_names(names) and not all(map(PLACEHOLDER_NAME.fullmatch, names))
        else ()
    )


def _are_names(value: object) -> bool:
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
