"""The interface of a learner, which decides what a node sends to peers and takes from them."""

from abc import ABC, abstractmethod
from typing import Any, ClassVar

from torch import nn

from p2pnode.ipc.messages import Ready
from p2pnode.learning.files.blob_files import OfferedModel
from p2pnode.learning.files.checkpoint_file import CheckpointFile
from p2pnode.learning.files.packing import Json, Tensors
from p2pnode.learning.refit.census import is_skewed
from p2pnode.learning.traits import collect_traits
from p2pnode.protocols.api.jobs import Request
from p2pnode.protocols.encoding.outline import ENTRIES
from p2pnode.protocols.encoding.tensors import Model
from p2pnode.protocols.refit.sums import Floats
from p2pnode.storage.exports import ServedModel


class Learner(ABC):
    """Learns together with peers, in one mode.

    Attributes:
        uses_gradients: Whether the mode trains by backpropagation.
        has_ledger: Whether the model is the initial weights plus a sum of ledger entries. Such a
            learner always starts from the initial weights, and can do without a checkpoint.
        has_local_model: Whether the model in training permanently differs from the shared model.
            Such a learner keeps both in float32, and needs no blob of the initial weights.
        digest: Equal on all nodes that can learn together.
        code: Name of the format of ledger entries, or empty without a ledger.
        channels: Number of channels whose running statistics members pool.
    """

    uses_gradients: ClassVar[bool] = True
    has_ledger: ClassVar[bool] = False
    has_local_model: ClassVar[bool] = False

    digest: bytes
    code: str = ""
    channels = 0

    @abstractmethod
    def answer(self, request: Request[Any]) -> Any:
        """Carry out one of this mode's requests, and return the result that it declares."""

    def describe_lack_of_progress(self) -> str:
        """Return a note if the shared model is known to be no better than the initial weights."""
        return ""

    def would_forget(self, class_counts: Floats | None) -> bool:
        """Return True if training alone would lose what the model knows of other members' data.

        Args:
            class_counts: This member's validation samples by class, if it has a classifier.
        """
        return class_counts is not None and is_skewed(class_counts, None)

    def has_seen(self, members: int) -> bool:
        """Return False if the model is known to lack the data of many of that many members."""
        return True

    @property
    def served_model(self) -> ServedModel:
        """Which model `shared_weights` stands for."""
        return ServedModel.MERGED

    @abstractmethod
    def shared_weights(self) -> Model | None:
        """Return the weights to evaluate and export, or None if the host holds them already.

        They are not a copy, and are valid until the next request.
        """

    @abstractmethod
    def save_state(self, tensors: Tensors) -> dict[str, Json]:
        """Return this mode's state for a checkpoint, and add its tensors to `tensors`."""

    @abstractmethod
    def load_state(self, file: CheckpointFile) -> None:
        """Restore this mode's state from a checkpoint."""

    def describe(self, module: nn.Module, offered: OfferedModel, *, mode: str, steps: int) -> Ready:
        """Return the part of the answer to `Start` that does not depend on local data."""
        schema = offered.schema
        return Ready(
            schema_digest=self.digest,
            size=offered.size,
            size_max=offered.encoding.size_max(schema),
            parameters=sum(spec.numel for spec in schema.tensors),
            device=str(next(module.parameters()).device),
            digest=offered.tree.digest,
            leaves=offered.tree.levels[0],
            steps=steps,
            code=self.code,
            channels=self.channels,
            outline=(*schema.outline, f"{ENTRIES} {self.code}") if self.code else schema.outline,
            mode=mode,
            traits=collect_traits(module, schema),
        )
