"""Choice of the tensors that peers get: the trained ones, without those that a task doesn't share.

Owns that choice. Running statistics are measured, constants are the same everywhere, and frozen
parameters are in the schema's digest: none of them is ever sent.

Idea: partial model personalisation (Pillutla et al. 2022, arXiv 2204.03809); parameter-efficient
fine-tuning, whose base stays.
"""

from __future__ import annotations

import difflib
from collections.abc import Collection

from p2pnode.errors import ConfigError
from p2pnode.protocols.encoding.tensors import Schema, frozen_digest, parameters_of, schema_of
from p2pnode.tasks.task import Task


def shared_names(task: Task, learned: Collection[str] = ()) -> frozenset[str]:
    """Return the names of the tensors that peers get.

    `learned`: buffers that training changes, such as codebooks.

    Raises ConfigError when `Task.share` names no tensor, or an unknown one.
    """
    parameters = parameters_of(task.model)
    trained = {name for name, value in parameters.items() if value.requires_grad} | set(learned)
    if task.share is None:
        return frozenset(trained)
    if callable(task.share):
        chosen = {name for name in trained if task.share(name)}
    else:
        chosen = {task.share} if isinstance(task.share, str) else set(task.share)
        if unknown := sorted(chosen - trained):
            near = difflib.get_close_matches(unknown[0], trained, 1) or sorted(trained)[:1]
            raise ConfigError(
                f"share names '{unknown[0]}', which isn't trained; name parameters such as "
                f"'{near[0]}'."
            )
    home = {id(parameters[name]) for name in trained - chosen if name in parameters}
    # Tied tensors stay under all their names.
    chosen = {name for name in chosen if id(parameters.get(name)) not in home}
    if not chosen:
        raise ConfigError(
            "share leaves nothing to exchange; have it choose some of the trained parameters."
        )
    return frozenset(chosen)


def shared_schema(task: Task, learned: Collection[str] = (), base: bytes | None = None) -> Schema:
    """Return the schema of the tensors that peers get.

    `base`: the digest of the frozen parameters, if it is known.

    Raises ConfigError, and ModelError for tensors that can't be exchanged.
    """
    return schema_of(
        task.model, shared_names(task, learned), frozen_digest(task.model) if base is None else base
    )
