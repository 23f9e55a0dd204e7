"""Interface between a node and its trainer: a process that the node started, or any program that
answers the same requests.

Owns `Trainer`, which `node/` uses, and the requests that only the node makes; the core's jobs are
declared in `p2pnode.protocols.api.jobs`, and `REQUESTS` lists all of them. `codec.py` makes bytes
of them. Must never import torch: the network would wait for it.

Models don't travel in messages: they are files in the directory of blobs (`Start.blobs`), each
named by its digest in hex.
"""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path
from typing import Any

from p2pnode.config.privacy import Private
from p2pnode.protocols.api.jobs import (
    AccountPrivacy,
    Adopt,
    Adopted,
    Applied,
    Apply,
    Compact,
    Compacted,
    Fingerprint,
    Fingerprinted,
    Merge,
    Merged,
    MergeInput,
    PrivacySpent,
    Request,
    Result,
    Train,
    Trained,
    TrainedLocally,
    TrainLocally,
)
from p2pnode.protocols.wire.identity import LogId
from p2pnode.protocols.wire.merkle import Digest

# the core's jobs, for everybody who imports messages
__all__ = [
    "AccountPrivacy",
    "Adopt",
    "Adopted",
    "Applied",
    "Apply",
    "Compact",
    "Compacted",
    "Fingerprint",
    "Fingerprinted",
    "Merge",
    "MergeInput",
    "Merged",
    "PrivacySpent",
    "Request",
    "Result",
    "Train",
    "TrainLocally",
    "Trained",
    "TrainedLocally",
]

# --- the beginning --------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class TrainerSettings:
    """Settings of a trainer.

    `task`: text for `loading.load_task`. `init_seed`: shared by all nodes that start from one
    model, None for an independent start. `merge`, `encoding`: names in `p2pnode.protocols`'
    registries, or auto. `device`: auto, cpu or cuda. `evaluate_alone`: train a second copy without
    exchange, for `Evaluation.alone_metric`. `merge_tolerance`: as of
    `p2pnode.protocols.merging.validation.ValidationCheck`, `merge_momentum`: as of
    `p2pnode.protocols.merging.merger`. `resume`: a file that `WriteCheckpoint` wrote, to go on
    from. `mode`: models, sparse or scalars; or auto, which is sparse, and models where the task
    can't do that; `Ready.mode` has the choice. Except with models, `swarm` is the swarm's 16-byte
    digest, `author` this node's id, and ledger checkpoints lie beside the directory of blobs.
    `byzantine_max`, `cycle_s`, `private`: as of the daemon's keys.
    """

    task: str
    shard_index: int = 0
    shard_count: int = 1
    shard_seed: int = 0
    alpha: float | None = None
    init_seed: int | None = None
    merge: str = "Adaptive"
    encoding: str = "plain"
    device: str = "auto"
    threads: int = 1
    evaluate_alone: bool = False
    merge_tolerance: float = 1.5
    merge_momentum: float = 0.0
    resume: Path | None = None
    mode: str = "models"
    swarm: bytes = b""
    author: bytes = b""
    byzantine_max: int = 0
    cycle_s: float = 0.0
    # Then the initial weights lie beside the directory of blobs: `model_files.initial_weights`.
    is_invited: bool = False
    private: Private | None = None
    has_run: bool = False  # the node was started before


@dataclass(frozen=True, slots=True)
class Ready:
    """Answer of a trainer that has its task.

    `leaves`: the Merkle leaves of blob `digest`, its first model, after `steps` steps.

    `schema_digest`: must be the same on nodes that work together; in ledger mode it covers the
    recipe too, and in `scalars` the first model. `outline`: a line for each tensor of the schema,
    for people. `size`: of the blob, in bytes; `size_max`: of any model of the schema. `code`: packs
    entries, empty where there are none. `warnings`: about the state resumed from a checkpoint, for
    people. `metric`: the name of the task's; `is_share`: it goes from 0 to 1 and is shown as
    percent. `lower_is_better`: it is an error. `mode`: the choice for `TrainerSettings.mode`;
    empty: unchanged. `classes`: their names, if known. `spent`: the budget of a trainer whose steps
    are private.
    """

    schema_digest: bytes
    size: int
    size_max: int
    parameters: int
    samples: int
    batch_size: int
    device: str
    digest: Digest
    leaves: tuple[bytes, ...]
    steps: int
    code: str = ""
    warnings: tuple[str, ...] = ()
    metric: str = "accuracy"
    is_share: bool = True
    outline: tuple[str, ...] = ()
    mode: str = ""
    lower_is_better: bool = False
    classes: tuple[str, ...] = ()
    spent: PrivacySpent | None = None


@dataclass(frozen=True, slots=True)
class Start(Request[Ready]):
    """Load the task: always the first request, and sent once.

    `blobs`: the directory where models are handed over; the node may delete any file there but that
    of the last model. `modules`: the directories with the user's modules, empty if the trainer
    knows them. `last`: the file of the model that an earlier process handed over last, and its
    steps. `is_private`: as the node's first loop was; None before it.
    """

    settings: TrainerSettings
    blobs: Path
    modules: tuple[str, ...] = ()
    last: tuple[Path, int] | None = None
    is_private: bool | None = None


@dataclass(frozen=True, slots=True)
class Interrupt(Request[None]):
    """End training after the present step, now and from now on: the node waits.

    Sent during another request; has no answer.
    """


# --- models ---------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class Evaluation:
    """Means over the `samples` of the test data.

    Metrics are None where the task has none, or none was asked for.

    `trouble`: why samples were left out, for people.
    """

    test_loss: float
    test_metric: float | None
    alone_metric: float | None
    samples: int
    seconds: float
    trouble: str = ""
    local_metric: float | None = None  # of the local model, if another model is tested


@dataclass(frozen=True, slots=True)
class EvaluateModel(Request[Evaluation]):
    """Compute loss and metric of the current model on all test data."""


# --- files ----------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class CheckpointResult:
    """Durable checkpoint: `sha256` and `size` (bytes) of the file, local `steps` of its model,
    `seconds` that it took.

    `warnings`: what isn't in it, and why.
    """

    sha256: bytes
    size: int
    steps: int
    seconds: float
    warnings: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True)
class WriteCheckpoint(Request[CheckpointResult]):
    """Write all that decides the next steps, durably and all or nothing, for
    `TrainerSettings.resume`.

    Beside `metadata` the file gets `steps` and `schema`. Fails with DiskError when it can't be
    written: nothing has changed.
    """

    path: Path
    metadata: dict[str, str]


@dataclass(frozen=True, slots=True)
class SaveModel(Request[None]):
    """Write the current model alone as safetensors, durably and all or nothing.

    Fails with ConfigError when it can't be written.

    Beside `metadata` the file gets `steps` and `schema`. `for_me`: the model that does best on the
    node's own test data, after some steps of fine-tuning (`training.personal`); the file's metadata
    then name it and its score.
    """

    path: Path
    metadata: dict[str, str]
    for_me: bool = False


# --- ledger mode: the model is a sum of entries ---------------------------------------------------


@dataclass(frozen=True, slots=True)
class RestoreResult:
    """Restored state of a trainer: the `ledger_checkpoint`, now also a blob, if there is one; and
    warnings for people.
    """

    ledger_checkpoint: Compacted | None
    warnings: tuple[str, ...]


@dataclass(frozen=True, slots=True)
class RestoreSum(Request[RestoreResult]):
    """Begin the sum from our own `ledger_checkpoint`, or from a checkpoint of it; the entries above
    follow, up to `ends` of each log.

    Fails with ConfigError when the ledger checkpoint is gone or damaged.
    """

    ledger_checkpoint: Digest | None
    ends: tuple[tuple[LogId, int], ...]


# Only in ledger mode.
EntryRequest = TrainLocally | Apply | Fingerprint | Compact | Adopt | RestoreSum

REQUESTS: tuple[type[Request[Any]], ...] = (
    Start,
    Interrupt,
    Train,
    Merge,
    EvaluateModel,
    WriteCheckpoint,
    SaveModel,
    TrainLocally,
    Apply,
    Fingerprint,
    Compact,
    Adopt,
    RestoreSum,
    AccountPrivacy,
)
