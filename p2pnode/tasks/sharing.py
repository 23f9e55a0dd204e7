"""Choose the tensors that are shared with peers: the trained ones, unless `Task.share` excludes
them.

Running statistics are measured locally, constants are equal on all nodes, and frozen parameters are
covered by the schema's digest, so none of these is ever sent.

Sources: partial model personalization (Pillutla et al. 2022, arXiv 2204.03809), and
parameter-efficient fine-tuning.
"""

from __future__ import annotations

import difflib
from collections.abc import Collection
from dataclasses import replace

from p2pnode.errors import ConfigError, ErrorCode
from p2pnode.protocols.encoding.tensors import Schema, frozen_digest, parameters_of, schema_of
from p2pnode.storage.metadata import validate_metadata
from p2pnode.tasks.task import Task


def shared_names(task: Task, learned: Collection[str] = ()) -> frozenset[str]:
    """Return the names of the tensors that are shared with peers.

    Args:
        task: The task.
        learned: Names of buffers that training changes, such as codebooks.

    Raises:
        ConfigError: `Task.share` selects no tensor, or an unknown one.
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
            similar = difflib.get_close_matches(unknown[0], trained, 1) or sorted(trained)[:1]
            raise ConfigError(
                f"share names '{unknown[0]}', which isn't trained; name parameters such as "
                f"'{similar[0]}'",
                code=ErrorCode.INVALID_TASK,
                subject="share",
            )
    local_ids = {id(parameters[name]) for name in trained - chosen if name in parameters}
    # A tied tensor stays local under all of its names.
    chosen = {name for name in chosen if id(parameters.get(name)) not in local_ids}
    if not chosen:
        raise ConfigError(
            "share leaves nothing to exchange; have it choose some of the trained parameters",
            code=ErrorCode.INVALID_TASK,
            subject="share",
        )
    return frozenset(chosen)


def shared_schema(task: Task, learned: Collection[str] = (), base: bytes | None = None) -> Schema:
    """Return the schema of the tensors that are shared with peers.

    Args:
        task: The task.
        learned: Names of buffers that training changes.
        base: The digest of the frozen parameters, if it is already known.

    Raises:
        ConfigError: `Task.share` or `Task.metadata` is invalid.
        ModelError: A tensor cannot be exchanged.
    """
    schema = schema_of(
        task.model, shared_names(task, learned), frozen_digest(task.model) if base is None else base
    )
    return replace(schema, metadata=validate_metadata(task.metadata))
