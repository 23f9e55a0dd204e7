"""Answer a node's requests with a learner. Training loops and tasks differ only in their hosts."""

from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from p2pnode.ipc.messages import (
    CheckpointResult,
    EvaluateModel,
    Evaluation,
    SaveModel,
    WriteCheckpoint,
)
from p2pnode.learning.files.checkpoint_file import write_checkpoint
from p2pnode.protocols.api.jobs import Request
from p2pnode.protocols.encoding.streamed import Source
from p2pnode.protocols.encoding.tensors import Schema
from p2pnode.storage.exports import SERVED_MODEL_KEY, ServedModel


@dataclass(frozen=True, slots=True, kw_only=True)
class CheckpointContent:
    """What a host needs to continue from its current step.

    Attributes:
        state: Values that can be written as JSON.
        warnings: What could not be saved.
    """

    tensors: Mapping[str, Source]
    state: dict[str, Any]
    metadata: dict[str, str] = field(default_factory=dict)
    warnings: tuple[str, ...] = ()


class Session(ABC):
    """The requests that every trainer answers alike.

    Args:
        schema: The tensors that are shared with peers.
        beat: Called during long work, so that the node knows that it goes on.
    """

    def __init__(self, schema: Schema, beat: Callable[[], None]) -> None:
        self._schema = schema
        self._beat = beat

    def answer(self, request: Request[Any]) -> Any:
        """Carry out a request, and return the result that it declares."""
        match request:
            case EvaluateModel():
                return self.evaluate()
            case WriteCheckpoint(path, metadata):
                return self.checkpoint(path, metadata)
            case SaveModel(path, metadata):
                return self.save(path, metadata)
        return self._answer_other(request)

    def checkpoint(self, path: Path, metadata: dict[str, str]) -> CheckpointResult:
        """Write a durable checkpoint.

        Raises:
            DiskError: The file could not be written. Nothing at `path` has changed.
        """
        content = self._collect_checkpoint()
        steps = self._steps
        metadata = metadata | self._describe_file(steps) | content.metadata
        sha256, size = write_checkpoint(path, content.tensors, content.state, metadata, self._beat)
        return CheckpointResult(
            sha256=sha256,
            size=size,
            steps=steps,
            warnings=content.warnings,
        )

    def save(self, path: Path, metadata: dict[str, str]) -> None:
        """Write the shared model, as `p2pnode export` does."""
        self._export(path, metadata | self._describe_file(self._steps))

    def _describe_file(self, steps: int) -> dict[str, str]:
        return {
            "steps": str(steps),
            "schema": self._schema.digest.hex(),
            SERVED_MODEL_KEY: self._served_model.name,
        }

    @abstractmethod
    def evaluate(self) -> Evaluation:
        """Return the latest figures of the shared model."""

    @property
    @abstractmethod
    def _steps(self) -> int:
        """The local steps that an exported model or a collected checkpoint includes."""

    @property
    @abstractmethod
    def _served_model(self) -> ServedModel: ...

    @abstractmethod
    def _collect_checkpoint(self) -> CheckpointContent: ...

    @abstractmethod
    def _export(self, path: Path, metadata: dict[str, str]) -> None: ...

    @abstractmethod
    def _answer_other(self, request: Request[Any]) -> Any:
        """Answer the host's own requests, and pass the rest to the learner."""
