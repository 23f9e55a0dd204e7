"""What `p2pnode train` needs from a kind of data, such as tables or images.

A run has these stages:

1. The creator reads its data and proposes a *schema*, such as the label and the columns. The other
   members read their data with that schema.
2. Every member publishes the `LocalData.statistics` of all its examples.
3. The creator turns the totals into a `Description`, which fixes the model and its inputs.
4. Every member checks its data against the description, and trains on `LocalData.tensors`.

Schemas, totals and descriptions come from peers, so they are untrusted input.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Mapping
from dataclasses import dataclass
from enum import StrEnum
from hashlib import sha256
from importlib.util import find_spec
from pathlib import Path
from typing import TYPE_CHECKING, Any, ClassVar, Self

from p2pnode.errors import ConfigError, ErrorCode
from p2pnode.recipes.manifest import ModelKind

if TYPE_CHECKING:
    from torch import Tensor, nn

VALIDATION_FRACTION = 0.2


class ModelName(StrEnum):
    """The models that a member has at the end. The first three need no partners."""

    LINEAR = "linear"
    BOOSTING = "boosting"
    NETWORK = "network"
    SHARED = "shared"
    FINE_TUNED = "fine-tuned"


@dataclass(frozen=True, slots=True)
class Examples:
    """Preprocessed examples.

    Attributes:
        inputs: The model's inputs, float32 of shape (examples, features).
        targets: Shape (examples,). Indexes of `Description.classes` as int64, or, for regression,
            float32 in the label's units.
    """

    inputs: Tensor
    targets: Tensor

    def __len__(self) -> int:
        return len(self.targets)

    def __add__(self, other: Examples) -> Examples:
        import torch

        inputs = torch.cat([self.inputs, other.inputs])
        return Examples(inputs, torch.cat([self.targets, other.targets]))

    def digest(self) -> bytes:
        """Return a digest that ignores the examples' order. Never send it to peers."""
        rows = zip(self.inputs.numpy(), self.targets.numpy(), strict=True)
        hashes = (sha256(inputs.tobytes() + target.tobytes()).digest() for inputs, target in rows)
        return sha256(b"".join(sorted(hashes))).digest()


@dataclass(frozen=True, slots=True)
class ParameterGroup:
    """Adam's settings for some parameters.

    Attributes:
        learning_rate: At the start of training.
        prior: The precision of a Gaussian prior, divided by the number of training examples.
        epsilon: Gradients far below this take the steps of SGD.
    """

    parameters: list[Tensor]
    learning_rate: float
    prior: float = 0.0
    epsilon: float = 1e-8


class Description(ABC):
    """The model and the preprocessing that all members of a swarm use."""

    kind: ClassVar[ModelKind]
    batch_size: ClassVar[int]

    @classmethod
    @abstractmethod
    def parse(cls, value: object) -> Self:
        """Validate the result of a peer's `to_json`. Raises ConfigError."""

    @property
    @abstractmethod
    def classes(self) -> tuple[str, ...]:
        """The classes in the order of the model's outputs. It is empty for regression."""

    @abstractmethod
    def parameter_groups(self, model: nn.Module) -> list[ParameterGroup]:
        """Return all parameters of a model from `build_model`, with the optimizer's settings."""

    @abstractmethod
    def to_json(self) -> dict[str, Any]:
        """Return the JSON-like value from which `Modality.parse` restores this description."""

    @abstractmethod
    def build_model(self) -> nn.Module:
        """Return a new model, initialized from torch's global generator.

        It maps `Examples.inputs` to logits of shape (examples, classes), or, for regression, to
        values of shape (examples,) in the label's units.
        """

    def loss(self, outputs: Tensor, targets: Tensor) -> Tensor:
        """Return the mean loss. It has no unit, and is about 1 for an untrained model."""
        from torch.nn.functional import cross_entropy

        return cross_entropy(outputs, targets)

    def for_rows(self, rows: int) -> Self:
        """Return this description with the priors for another number of training examples."""
        return self

    @property
    def measurements(self) -> list[int]:
        """The inputs for which a value outside of a member's range means an unfamiliar example."""
        return []

    def build_rivals(self) -> dict[ModelName, Any]:
        """Return new models that a member could use without partners.

        Each is a module like that of `build_model`, with a method `fit(examples)`.
        """
        return {}

    @abstractmethod
    def export_onnx(self, model: nn.Module) -> bytes:
        """Return the preprocessing and `model` as one serialized ONNX model."""

    @abstractmethod
    def to_markdown(self) -> str:
        """Return the model card's text about the model, its inputs and its outputs."""


class LocalData(ABC):
    """One member's examples, split into training and validation examples.

    Attributes:
        notices: What the user should know about how the data was read, one sentence each.
    """

    notices: list[str]

    @abstractmethod
    def schema(self) -> dict[str, Any]:
        """Return the JSON-like schema that the data was read with, or else the one it proposes."""

    @abstractmethod
    def statistics(self) -> tuple[dict[str, float | list[float]], int]:
        """Return the named sums to publish, and the number of examples they cover."""

    @abstractmethod
    def check(self, description: Description) -> list[str]:
        """Compare the data with the swarm's description, and return notices for the user.

        Raises:
            ConfigError: The data doesn't fit, for example because of an unknown class.
        """

    def localize(self, description: Description) -> Description:
        """Add this member's conventions, which a few new examples might not reveal."""
        return description

    @abstractmethod
    def tensors(self, description: Description) -> tuple[Examples, Examples]:
        """Return the training examples and the validation examples. Call `check` first."""


class Modality(ABC):
    """A kind of data. Its schemas and descriptions hold `kind` under the key "kind".

    Attributes:
        statistics_legend: Explains the names in `LocalData.statistics`, which the user is shown.
    """

    kind: ClassVar[ModelKind]
    statistics_legend: ClassVar[str]

    @abstractmethod
    def read(self, path: Path, schema: Mapping[str, Any] | None, *, seed: int = 0) -> LocalData:
        """Read a member's data. A modality's constructor takes the user's other choices.

        Args:
            path: The file or directory.
            schema: The creator's schema, or None if this member is the creator.
            seed: Selects other validation examples, for benchmarks. A resumed run must keep it.

        Raises:
            ConfigError: The data is malformed or doesn't fit `schema`, or `schema` is invalid.
        """

    @abstractmethod
    def describe(
        self, schema: Mapping[str, Any], totals: Mapping[str, Tensor], count: int
    ) -> Description:
        """Return the description for the totals of the members' `LocalData.statistics`.

        Raises:
            ConfigError: No model can be trained, for example because there is only one class.
        """

    @abstractmethod
    def parse(self, description: object) -> Description:
        """Validate the result of a peer's `Description.to_json`. Raises ConfigError."""


def check_packages(*packages: str) -> None:
    """Raise `ConfigError` unless these packages of the extra `train` are installed."""
    missing = [package for package in packages if find_spec(package) is None]
    if missing:
        raise ConfigError(
            f"this needs {', '.join(missing)}; run: pip install 'p2pnode[train]'",
            code=ErrorCode.MISSING_PACKAGE,
            subject=missing[0],
        )
