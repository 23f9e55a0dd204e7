"""Names of a task's classes, in the order of their numbers.

Owns where they are looked for: in the task, in its data set as torchvision has them, or in the
model's config as Hugging Face has them.
"""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from typing import Any

from torch import nn

from p2pnode.errors import ConfigError
from p2pnode.tasks.task import Task

UNNAMED = re.compile(r"LABEL_\d+")  # transformers' names for unnamed classes


def class_names(task: Task) -> tuple[str, ...]:
    """Return the names of `task`'s classes; none if they aren't known.

    Raises ConfigError for `classes` that aren't names.
    """
    if task.classes is not None:
        names = (
            [*task.classes]
            if isinstance(task.classes, Sequence) and not isinstance(task.classes, str)
            else None
        )
        if names is None or not _are_names(names := [str(name) for name in names]):
            said = ascii(task.classes)[:60]
            raise ConfigError(
                f"the task's classes are {said}; list their names by number: classes=['cat', 'dog']"
            )
        return tuple(names)
    data: Any = task.train_data
    while not hasattr(data, "classes") and hasattr(data, "dataset"):  # torch.utils.data.Subset
        data = data.dataset
    found: Any = getattr(data, "classes", None)
    return tuple(found) if _are_names(found) else names_in_config(task.model)


def names_in_config(model: nn.Module) -> tuple[str, ...]:
    """Return the class names in the config of a transformers model; none without such a config, or
    without names.
    """
    named = getattr(getattr(model, "config", None), "id2label", None)
    if not isinstance(named, Mapping) or sorted(named) != list(range(len(named))):
        return ()
    names = [named[number] for number in range(len(named))]
    return tuple(names) if _are_names(names) and not all(map(UNNAMED.fullmatch, names)) else ()


def _are_names(found: object) -> bool:
    """Return True if `found` is a sequence of texts that can be encoded as UTF-8."""
    if (
        not isinstance(found, Sequence)
        or isinstance(found, str)
        or not all(isinstance(name, str) for name in found)
    ):
        return False
    try:
        return bool("".join(found).encode()) or not found
    except UnicodeEncodeError:
        return False
