"""The tensors that a task shares with peers; see `p2pnode.learning.sharing`."""

from collections.abc import Collection
from dataclasses import replace

from p2pnode.learning.sharing import select_shared
from p2pnode.protocols.encoding.frozen import frozen_digest
from p2pnode.protocols.encoding.tensors import Schema, schema_of
from p2pnode.storage.metadata import validate_metadata
from p2pnode.tasks.task import Task


def shared_names(task: Task, learned: Collection[str] = ()) -> frozenset[str]:
    """Return the names of the tensors that a task shares with peers. See `select_shared`."""
    return select_shared(task.model, task.share, learned)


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
