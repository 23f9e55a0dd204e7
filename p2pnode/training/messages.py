"""Interface between a node and its trainer: a process that the node started, or any program that
answers the same requests.

Owns `Trainer`, which `node/` uses, and the requests that only the node makes; the core's jobs are
declared in `p2pnode.protocols.api.jobs`, and `REQUESTS` lists all of them. `codec.py` makes bytes
of them. Must never import torch: the network would wait for it.

Models don't travel in messages: they are files in the directory of blobs (`Start.blobs`), each
named by its digest in hex.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Protocol

from p2pnode.config.privacy import Private
from p2pnode.protocols.api.jobs import (
    Account,
    Adopt,
    Adopted,
    Applied,
    Apply,
    Compact,
    Compacted,
    Fingerprint,
    Fingerprinted,
    Input,
    Merge,
    Merged,
    Request,
    Result,
    Spent,
    Train,
    Trained,
    TrainedLocally,
    TrainLocally,
)
from p2pnode.protocols.wire.entries import EntryRange
from p2pnode.protocols.wire.identity import LogId
from p2pnode.protocols.wire.merkle import Digest

# the core's jobs, for everybody who imports messages
__all__ = [
    "Account",
    "Adopt",
    "Adopted",
    "Applied",
    "Apply",
    "Compact",
    "Compacted",
    "Fingerprint",
    "Fingerprinted",
    "Input",
    "Merge",
    "Merged",
    "Request",
    "Result",
    "Spent",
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
    registries, or auto. `device`: auto, cpu or cuda. `measure_alone`: train a second copy without
    exchange, for `Evaluation.alone_metric`. `merge_tolerance`: as of
    `p2pnode.protocols.merging.merger.MergeGate`, `merge_momentum`: as of
    `p2pnode.protocols.merging.merger`. `resume`: a file that `WriteCheckpoint` wrote, to go on
    from. `mode`: models, sparse or scalars; or auto, which is sparse, and models where the task
    can't do that; `Ready.mode` has the choice. Except with models, `swarm` is the swarm's 16-byte
    digest, `author` this node's id, and snapshots lie beside the directory of blobs.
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
    measure_alone: bool = False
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
    spent: Spent | None = None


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
    own_metric: float | None = None  # of the local model, if another model is tested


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
    """Restored state of a trainer: the `snapshot`, now also a blob, if there is one; and warnings
    for people.
    """

    snapshot: Compacted | None
    warnings: tuple[str, ...]


@dataclass(frozen=True, slots=True)
class RestoreSum(Request[RestoreResult]):
    """Begin the sum from our own `snapshot`, or from a checkpoint of it; the entries above follow,
    up to `ends` of each log.

    Fails with ConfigError when the snapshot is gone or damaged.
    """

    snapshot: Digest | None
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
    Account,
)


# --- the trainer, as the node sees it -------------------------------------------------------------

# Of entries in one request: minutes with a large model, and a crash repeats no more than that.
PART_BYTES_MAX = 1 << 14
PART_SPANS_MAX = 1 << 10  # in one request; each costs a look-up

# Returns the content that the sum should have now: the snapshot of compacted entries, and the
# entries above its cut.
History = Callable[[], tuple[Digest | None, tuple[EntryRange, ...]]]


def in_parts(spans: Iterable[EntryRange], size: int) -> Iterator[tuple[EntryRange, ...]]:
    """Yield the same entries, of `size` bytes each, in parts of at most PART_BYTES_MAX bytes and
    PART_SPANS_MAX spans.
    """
    part: list[EntryRange] = []
    room = PART_BYTES_MAX
    for span in spans:
        at = 0
        while at < len(span.codes):
            piece = span.codes[at : at + room // size * size]
            part.append(EntryRange(span.log, span.first + at // size, piece))
            at = at + len(piece)
            room = room - len(piece)
            if room < size or len(part) == PART_SPANS_MAX:
                yield tuple(part)
                part = []
                room = PART_BYTES_MAX
    if part:
        yield tuple(part)


def ends(spans: Iterable[EntryRange], size: int) -> dict[LogId, int]:
    """Return the number of entries of each log."""
    found: dict[LogId, int] = {}
    for span in spans:
        found[span.log] = max(found.get(span.log, 0), span.first + len(span.codes) // size)
    return found


def up_to(
    spans: Iterable[EntryRange], limits: Mapping[LogId, int], size: int
) -> tuple[EntryRange, ...]:
    """Return `spans` without the entries beyond the `limits`; a log without a limit has none."""
    kept = ((span, max(limits.get(span.log, 0) - span.first, 0) * size) for span in spans)
    return tuple(
        EntryRange(span.log, span.first, span.codes[:length]) for span, length in kept if length
    )


class TrainerError(Exception):
    """Failure of the trainer to do what was asked; the text has its last traceback."""


class LoopEnded(TrainerError):
    """End of the user's loop during a request, as by `kill -9`. The node has no fault."""


def level_of(error: BaseException) -> int:
    """Return the level at which the failure of a request is logged."""
    return logging.INFO if isinstance(error, LoopEnded) else logging.ERROR


def last_line(error: object) -> str:
    """Return the last line of an error's text: of a traceback, that names the error."""
    return (str(error).strip().splitlines() or ["no reason given"])[-1].strip()


class Trainer(Protocol):
    """Trainer that answers the requests of `messages.py`, one after the other, from any task of one
    event loop.

    Every method raises ConfigError when the user must fix something (as DiskError, the disk), and
    TrainerError when the trainer gives up. `pid`: its process, None while there is none.
    `restarts`: number of processes that replaced a dead one. `trouble`: why nothing is learned now
    (a task that crashes repeatedly, a loop that has left), else empty.
    """

    restarts: int

    @property
    def pid(self) -> int | None: ...

    @property
    def trouble(self) -> str: ...

    async def start(self) -> Ready:
        """Load the task."""

    async def ask(self, request: Request[Result]) -> Result:
        """Carry out one request, to its end even when the caller is cancelled."""

    async def restore(self, history: History) -> RestoreResult:
        """Put the entries of `history` into the sum, now and whenever a new process replaces a dead
        one.

        Called once, before all other requests of ledger mode.
        """

    def interrupt(self) -> None:
        """End training after the present step, now and from now on."""

    async def stop(self) -> None:
        """End the trainer for good, even during work. Pending requests get a TrainerError."""
