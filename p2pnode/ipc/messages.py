"""The requests that a node sends to its trainer, and their results.

A trainer is a process that the node has started, or a thread of a training loop. The
core's jobs are declared in `p2pnode.protocols.api.jobs`; `REQUESTS` lists those and the node's own.
This module does not import torch, because the node's process imports it.

Models are not sent in messages. They are files in the blob directory (`Start.blobs`), each named
after its digest in hex.
"""

from dataclasses import KW_ONLY, dataclass
from pathlib import Path
from typing import Any

from p2pnode.config.learning import LearningSettings
from p2pnode.protocols.api.jobs import (
    Adopt,
    Apply,
    Fingerprint,
    Inspect,
    MeasureLayer,
    Merge,
    PooledStatistics,
    PrivacySpent,
    RefitJob,
    Request,
    SaveSum,
    SolveLayer,
    SumSaved,
    TakeSteps,
    TrainModel,
    UseLayer,
)
from p2pnode.protocols.api.setup import Setup
from p2pnode.protocols.wire.entries import PrefixHash
from p2pnode.protocols.wire.identity import LogId
from p2pnode.protocols.wire.merkle import Digest
from p2pnode.protocols.wire.messages import Trait
from p2pnode.scores import Scores
from p2pnode.storage.sample_ring import RingFormat


@dataclass(frozen=True, slots=True)
class TrainerSettings(LearningSettings):
    """The node's learning settings, and what the node derives for its trainer.

    Attributes:
        task: A name or path for `p2pnode.tasks.loading`.
        init_seed: Seed of the initial weights, or None for an independent start.
        resume: A file written by `WriteCheckpoint` to continue from.
        mode: "models", "sparse", "scalars" or "auto". `Ready.mode` reports what "auto" became.
        swarm: The swarm's 16-byte digest. Only the modes with a ledger need it.
        author: This node's peer id. Only the modes with a ledger need it.
        is_invited: Whether the swarm admits by invitation. Its initial weights are then kept next
            to the blob directory.
        bootstrap: The entry points of the public network, for a task that calls `swarm_metadata`.
        is_guest: Whether another member has created the swarm.
        has_run: Whether the node was started before.
    """

    task: str
    _: KW_ONLY
    init_seed: int | None = None
    resume: Path | None = None
    mode: str = "models"
    swarm: bytes = b""
    author: bytes = b""
    is_invited: bool = False
    bootstrap: tuple[str, ...] = ()
    is_guest: bool = False
    has_run: bool = False

    # Neutral defaults for a trainer without a node. A node always passes its own values.
    encoding: str = "plain"
    threads: int = 1
    merge_momentum: float = 0.0


@dataclass(frozen=True, slots=True, kw_only=True)
class BufferReady:
    """A task's `SampleBuffer`, whose ring file is ready for the node to append to.

    Attributes:
        added: The next sample's number.
        stored: Number of intact samples in the file.
        target_max: If set, targets must lie between 0 and this.
        ignore_index: The label for a position of a sequence or an image that has no class.
    """

    ring: RingFormat
    added: int
    stored: int
    target_max: int | None
    ignore_index: int


@dataclass(frozen=True, slots=True, kw_only=True)
class Ready:
    """The answer of a trainer that has loaded its task.

    Attributes:
        schema_digest: Must be equal on nodes that learn together. With a ledger, it also covers
            the entry format and the initial weights.
        size: Size of the current model's blob, in bytes.
        size_max: Largest size of any model with this schema, in bytes.
        parameters: Number of trained parameters.
        samples: Number of training samples.
        digest: Digest of the current model's blob.
        leaves: Merkle leaves of that blob.
        steps: Number of local steps that the current model has seen.
        code: Name of the format of ledger entries, or empty without a ledger.
        channels: Number of channels whose running statistics members pool.
        warnings: Parts of the checkpoint that could not be restored.
        metric: Name of the task's metric.
        is_share: Whether the metric lies between 0 and 1, and is shown as a percentage.
        outline: One readable line for each tensor of the schema.
        mode: The resolved `TrainerSettings.mode`, or empty if it is unchanged.
        classes: Names of the classes, if they are known and may be disclosed.
        spent: The privacy budget, or None if the trainer is not private.
        traits: What the model computes. They are sent to peers, and must not depend on local data.
        buffer: The task's `SampleBuffer`, if it has one.
        step_sizes: The run's `ScalarsConfig` as text, if the mode has one.
        has_fixed_data: True if the task's training data can't change.
        setup: A task's setup, or None if it has no samples yet. A loop reports its setup later.
        previous_run: The run whose model answers `Predict` for now, or an empty string.
    """

    schema_digest: bytes
    size: int
    size_max: int
    parameters: int
    samples: int = 1
    batch_size: int = 1
    device: str
    digest: Digest
    leaves: tuple[bytes, ...]
    steps: int
    code: str = ""
    channels: int = 0
    warnings: tuple[str, ...] = ()
    metric: str = "accuracy"
    is_share: bool = True
    outline: tuple[str, ...] = ()
    mode: str = ""
    classes: tuple[str, ...] = ()
    spent: PrivacySpent | None = None
    traits: tuple[Trait, ...] = ()
    buffer: BufferReady | None = None
    step_sizes: str = ""
    has_fixed_data: bool = False
    setup: Setup | None = None
    previous_run: str = ""

    @property
    def is_private(self) -> bool:
        """True if the trainer has a privacy budget. See `ipc.disclosure`."""
        return self.spent is not None


@dataclass(frozen=True, slots=True)
class Start(Request[Ready]):
    """Load the task. This is always the first request, and it is sent once.

    Attributes:
        blobs: Directory in which models are exchanged. The node may delete any file there except
            the latest model.
        modules: The `sys.path` to find the user's modules in, or empty to keep the trainer's.
        last: The blob that a previous process published last, and its number of steps.
    """

    settings: TrainerSettings
    blobs: Path
    modules: tuple[str, ...] = ()
    last: tuple[Path, int] | None = None


@dataclass(frozen=True, slots=True)
class Interrupt(Request[None]):
    """Take no further step in the current request, because the node is waiting.

    It is sent during that request, and has no answer.

    Attributes:
        is_final: True if the node stops. Each later request then takes one step too.
    """

    is_final: bool = True


@dataclass(frozen=True, slots=True)
class Evaluation(Scores):
    """The scores on the test data, and what else the node needs from an evaluation.

    Attributes:
        samples: Number of test samples that were used.
        trouble: A message about samples that were skipped.
        reported: The names and values of a custom training loop's metrics, or of a collection's.
        sums: What members can pool, by name; see `status/metric_sums.py`.
        model: A digest of the evaluated weights, if there are `sums`.
        worse_than_start: In `scalars` mode, the figures if the initial weights are clearly better.
        previous_run: See `Ready`.
        would_forget: True if training on this member's data alone would lose that of others.
    """

    test_loss: float
    samples: int
    seconds: float
    trouble: str = ""
    reported: tuple[tuple[str, float], ...] = ()
    sums: tuple[tuple[str, tuple[float, ...]], ...] = ()
    model: str = ""
    worse_than_start: str = ""
    previous_run: str = ""
    would_forget: bool = False


@dataclass(frozen=True, slots=True)
class EvaluateModel(Request[Evaluation]):
    """Compute loss and metric of the current model on all test data."""


@dataclass(frozen=True, slots=True)
class DescribeLackOfProgress(Request[str]):
    """Return a note if a task's shared model is no better than the initial weights."""


@dataclass(frozen=True, slots=True)
class CheckpointResult:
    """A checkpoint that is durably on disk.

    Attributes:
        size: Size of the file, in bytes.
        steps: Number of local steps that its model has seen.
        warnings: What is missing from it, and why.
    """

    sha256: bytes
    size: int
    steps: int
    warnings: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True)
class WriteCheckpoint(Request[CheckpointResult]):
    """Atomically write everything that determines the next steps, for `TrainerSettings.resume`.

    The trainer adds `steps` and `schema` to `metadata`. The request may fail with DiskError.
    """

    path: Path
    metadata: dict[str, str]


@dataclass(frozen=True, slots=True)
class SaveModel(Request[None]):
    """Atomically write only the current model, as safetensors.

    The trainer adds `steps` and `schema` to `metadata`. The request may fail with ConfigError.
    With `keeps_adapter`, a `SubspaceAdapter` is saved as it is trained, and not merged.
    """

    path: Path
    metadata: dict[str, str]
    keeps_adapter: bool = False


@dataclass(frozen=True, slots=True)
class ReadWeights(Request[bytes]):
    """Return all tensors of the shared model as safetensors. This may fail with ConfigError."""


@dataclass(frozen=True, slots=True)
class UseStatistics(Request[None]):
    """Serve the model with these running statistics, in a mode without a ledger."""

    statistics: PooledStatistics


ARRAY_KEY = "array"


@dataclass(frozen=True, slots=True)
class Predict(Request[bytes]):
    """Return the shared model's outputs. This may fail with ConfigError.

    Inputs and outputs are safetensors with the single tensor `ARRAY_KEY`.
    """

    inputs: bytes


@dataclass(frozen=True, slots=True, kw_only=True)
class SamplesRead:
    """The state of a task's `SampleBuffer`.

    Attributes:
        stored: Number of samples in the buffer.
        samples: Number of training samples, or 0 while there are too few.
        steps: All local steps so far.
        setup: As in `Ready`.
    """

    stored: int
    samples: int
    steps: int
    setup: Setup | None


@dataclass(frozen=True, slots=True)
class ReadSamples(Request[SamplesRead]):
    """Read the ring file up to sample number `added`. It is sent only if there is a buffer."""

    added: int


@dataclass(frozen=True, slots=True)
class RestoreResult:
    """The ledger checkpoint that was loaded and is now a blob, if any."""

    ledger_checkpoint: SumSaved | None


@dataclass(frozen=True, slots=True)
class RestoreSum(Request[RestoreResult]):
    """Replace the sum with this node's ledger checkpoint, or with zero. This ends any probation.

    The request fails with ConfigError if the ledger checkpoint is missing or damaged.

    Attributes:
        ends: The entry counts that the `Apply` requests which follow will reach.
        discard_progress: Whether the local model becomes the shared model, as `RollBack` requires.
    """

    ledger_checkpoint: Digest | None
    ends: tuple[tuple[LogId, int], ...]
    discard_progress: bool = False


@dataclass(frozen=True, slots=True)
class RebuildSum(Request[SumSaved]):
    """Write the model that `checkpoint` serves as a ledger checkpoint, with the vector `vector`.

    The trainer's own sum doesn't change. The request may fail with ConfigError or DiskError.
    """

    checkpoint: Path
    vector: tuple[PrefixHash, ...]


# The requests of the modes with a ledger.
EntryRequest = (
    TakeSteps | Apply | Fingerprint | SaveSum | Inspect | Adopt | RefitJob | RestoreSum | RebuildSum
)


@dataclass(frozen=True, slots=True)
class FitsRun(Request[bool]):
    """Before `Start`, ask a training loop if it has the model of the run in `directory`."""

    directory: Path


@dataclass(frozen=True, slots=True)
class PrepareRun(Request[None]):
    """Before `Start`, have a training loop write initial weights, unless `directory` has some.

    Attributes:
        checkpoint: Supplies the weights, in place of the loop's model.
        has_leader: True if they only serve to skip the download of equal weights.
    """

    directory: Path
    checkpoint: Path | None = None
    has_leader: bool = False


REQUESTS: tuple[type[Request[Any]], ...] = (
    FitsRun,
    PrepareRun,
    Start,
    Interrupt,
    TrainModel,
    Merge,
    EvaluateModel,
    DescribeLackOfProgress,
    WriteCheckpoint,
    SaveModel,
    ReadWeights,
    UseStatistics,
    Predict,
    ReadSamples,
    TakeSteps,
    Apply,
    Fingerprint,
    SaveSum,
    Inspect,
    Adopt,
    MeasureLayer,
    SolveLayer,
    UseLayer,
    RestoreSum,
    RebuildSum,
)
