"""The interface of a learner, which decides what a node sends to peers and takes from them."""

from __future__ import annotations

import threading
from abc import ABC, abstractmethod
from collections.abc import Callable
from contextlib import AbstractContextManager
from dataclasses import dataclass
from typing import Any, ClassVar

from p2pnode.protocols.encoding.base import Encoding
from p2pnode.protocols.encoding.tensors import Schema
from p2pnode.protocols.merging.base import MergeRule
from p2pnode.training.blob_files import OfferedModel
from p2pnode.training.checkpoint_file import CheckpointFile
from p2pnode.training.messages import Request, TrainerSettings
from p2pnode.training.packing import Json, Tensors
from p2pnode.training.privacy.signals import DataSignals
from p2pnode.training.steps import Steps


@dataclass(frozen=True, slots=True, kw_only=True)
class LearnerContext:
    """Everything that a learner is built from.

    Local data is reachable only through `local` and `signals`, which the privacy policy provides.

    Attributes:
        settings: The trainer's settings, with the mode resolved.
        schema: The tensors that peers receive.
        shares_all: Whether the task shares all of its trained parameters.
        encoding: The format of models in blobs.
        offered: The blob that holds the model at the start.
        local: Makes optimizer steps on the model.
        signals: What the learner may find out about local data.
        merge_rule: Combines models.
        repeated_merge_rule: Replaces `merge_rule` if no steps were made since the last merge.
        interrupt: Set by another thread to end a round early.
        beat: Must be called regularly during long work.
    """

    settings: TrainerSettings
    schema: Schema
    shares_all: bool
    encoding: Encoding
    offered: OfferedModel
    local: Steps
    signals: DataSignals
    merge_rule: MergeRule
    repeated_merge_rule: MergeRule
    interrupt: threading.Event
    beat: Callable[[], None]


class Learner(ABC):
    """Learns together with peers, in one mode.

    Attributes:
        uses_gradients: Whether the mode trains by backpropagation.
        has_ledger: Whether the model is the initial weights plus a sum of ledger entries. Such a
            learner always starts from the initial weights, and can do without a checkpoint.
        has_local_model: Whether the model in training permanently differs from the shared one.
        shares_float32: Whether half-precision tensors are shared and saved in float32.
        needs_blob: Whether the learner or its peers read the initial weights from their blob.
        digest: Equal on all nodes that can learn together.
        code: Name of the format of ledger entries, or empty without a ledger.
        samples: The number of training samples as peers may know it. The session keeps it current.
    """

    uses_gradients: ClassVar[bool] = True
    has_ledger: ClassVar[bool] = False
    has_local_model: ClassVar[bool] = False
    shares_float32: ClassVar[bool] = False
    needs_blob: ClassVar[bool] = True

    digest: bytes
    code: str = ""
    samples: int = 0

    @abstractmethod
    def __init__(self, context: LearnerContext) -> None:
        """Raise ConfigError if the task cannot learn in this mode."""

    @abstractmethod
    def answer(self, request: Request[Any]) -> Any:
        """Carry out one of this mode's requests, and return the result that it declares."""

    @property
    def needs_steps(self) -> bool:
        """True while a decision about a peer's updates waits for local steps."""
        return False

    def on_validation_redrawn(self) -> None:  # noqa: B027 - optional
        """Called after `DataSignals.redraw`."""

    @abstractmethod
    def using_shared_model(self) -> AbstractContextManager[None]:
        """Return a context in which the model has the weights to evaluate and export."""

    @abstractmethod
    def save_state(self, tensors: Tensors) -> dict[str, Json]:
        """Return this mode's state for a checkpoint, and add its tensors to `tensors`."""

    @abstractmethod
    def load_state(self, file: CheckpointFile) -> None:
        """Restore this mode's state from a checkpoint."""
