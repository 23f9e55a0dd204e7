"""Jobs of the trainer.

Each is declared once: as an effect of the core, a request to the trainer, and an event.

Frozen data, no logic. A request names its result (`class Train(Request[Trained])`): the event that
answers the effect. Models aren't part of it: they are blobs, files that are named by their digest.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Generic, TypeVar

from p2pnode.protocols.wire.entries import EntryRange, PrefixHash
from p2pnode.protocols.wire.identity import LogId, PeerId
from p2pnode.protocols.wire.merkle import Digest

Result = TypeVar("Result")


class Request(Generic[Result]):
    """Request of a node to its trainer.

    The class in brackets is that of the answer; None for no answer.
    """

    __slots__ = ()


# Privacy

# no float travels
RATE_UNIT = 10**9
NOISE_UNIT = 1000
HISTORY_MAX = 256  # kinds of steps in a node's life: 5 kB in a record


@dataclass(frozen=True, slots=True)
class NoisySteps:
    """Steps of DP-SGD with one sampling `rate` and one `noise` multiplier, in units of
    1/`RATE_UNIT` and 1/`NOISE_UNIT`.

    `start`: names the trainer's start that made them, higher for a later one; 0: all starts before
    those that are named.
    """

    rate: int
    noise: int
    steps: int
    start: int = 0


StepHistory = tuple[NoisySteps, ...]


def compact_history(history: Iterable[NoisySteps], before: float) -> StepHistory:
    """Return `history` in its order, with equal steps added up, and without the names of starts
    `before` this one.
    """
    counts = Counter[tuple[int, int, int]]()
    for one in history:
        counts[one.start * (one.start >= before), one.rate, one.noise] += one.steps
    return tuple(
        NoisySteps(rate, noise, steps, start)
        for (start, rate, noise), steps in sorted(counts.items())
    )


def merge_histories(*histories: StepHistory) -> StepHistory:
    """Return all steps of these histories of one node, each once: a grow-only counter (Shapiro et
    al. 2011).
    """
    starts = ({one.start for one in history} for history in histories)
    before = max((min(named - {0}, default=0) for named in starts if 0 in named), default=0)
    every = sorted(
        (one for history in histories for one in compact_history(history, before)),
        key=lambda one: one.steps,
    )
    return compact_history({(one.start, one.rate, one.noise): one for one in every}.values(), 0)


def count_steps(history: StepHistory) -> int:
    """Return the number of all steps."""
    return sum(one.steps for one in history)


@dataclass(frozen=True, slots=True)
class PrivacySpent:
    """Privacy that a node has spent: all its steps, and their `epsilon` at `delta`.

    `is_over`: it may send no further step.
    """

    history: StepHistory
    epsilon: float
    epsilon_max: float
    delta: float
    is_over: bool
    steps_max: int = 0


@dataclass(frozen=True, slots=True)
class AccountPrivacy(Request[PrivacySpent]):
    """Save the budget, with the steps that peers have told the node of (`reported`)."""

    reported: StepHistory


# Models


@dataclass(frozen=True, slots=True)
class Trained:
    """Result of training: the model is now blob `digest` (`size` bytes, Merkle `leaves`) after
    `steps` more local steps.

    There are fewer steps than requested after `Interrupt`. `loss` is their mean, `learning_s` the
    part of `seconds` that they took. The loss is NaN when training diverged: then the model is
    unchanged. `samples`: the new number of training samples, 0: unchanged. `trouble`: a notice for
    people about samples that were left out. `write_error`: the reason why the model couldn't be
    written. Then the blob is the one before, `steps` is 0, and the steps are counted once a model
    that has seen them is written. `spent`: of a private node, with these steps.
    """

    digest: Digest
    size: int
    steps: int
    loss: float
    samples: int = 0
    leaves: tuple[bytes, ...] = ()
    seconds: float = 0.0
    learning_s: float = 0.0
    trouble: str = ""
    write_error: str = ""
    spent: PrivacySpent | None = None


@dataclass(frozen=True, slots=True)
class Train(Request[Trained]):
    """Do `steps` local optimizer steps, and hand over the model.

    `age`: the model's present age, for learning-rate schedules.
    """

    steps: int
    age: int = 0


@dataclass(frozen=True, slots=True)
class Merged:
    """Result of a merge: the model is now blob `digest` (`size` bytes, Merkle `leaves`), the one
    before unless `kept`.

    `used`: the inputs that were merged. `faults`: inputs that differ from their signed offer, with
    the reason. `loss`: of the merged model on local data, NaN when nothing was merged. `harmful`:
    inputs without which it was kept, or that were refused alone. `distances`: of inputs from ours,
    as in `p2pnode.protocols.merging.validation.MergeResult`. `write_error`: the reason why the
    merged model couldn't be written; then ours is unchanged.
    """

    digest: Digest
    size: int
    kept: bool
    used: tuple[Digest, ...]
    faults: tuple[tuple[Digest, str], ...] = ()
    loss: float = math.nan
    harmful: tuple[Digest, ...] = ()
    distances: tuple[tuple[Digest, float], ...] = ()
    leaves: tuple[bytes, ...] = ()
    write_error: str = ""


@dataclass(frozen=True, slots=True)
class MergeInput:
    """Blob to merge, whole and verified, with its weight (positive, any scale)."""

    digest: Digest
    weight: float


@dataclass(frozen=True, slots=True)
class Merge(Request[Merged]):
    """Merge the current model (weight `own_weight`) with `inputs`, in this order.

    Inputs that are gone are left out.

    `judged`: keep the result only if it does well enough on local data; else whenever its loss
    there is finite.
    """

    own_weight: float
    inputs: tuple[MergeInput, ...]
    judged: bool = True


# Ledger mode: the model is a sum of entries


@dataclass(frozen=True, slots=True)
class Ignored:
    """Members whose updates a node ignores, because they undo what it learns.

    Attributes:
        members: The ignored members, sorted.
        is_isolated: True if all other members are ignored, so that the node trains alone.
        local_accuracy: Accuracy of the local model on local data when they were ignored, or NaN.
        shared_accuracy: Accuracy of the shared model on the same data, or NaN.
    """

    members: tuple[PeerId, ...]
    is_isolated: bool
    local_accuracy: float = math.nan
    shared_accuracy: float = math.nan


@dataclass(frozen=True, slots=True)
class TrainedLocally:
    """Our entries from step `first` on (`codes`: a fixed number of bytes each), all in the sum.

    There are fewer than requested after `Interrupt`, or a gradient that wasn't finite, and none
    while all other members are ignored. `loss`: mean of the losses probed, NaN without an entry.
    `steps`: all local optimizer steps so far, if the mode has them. `samples`, `trouble`, `spent`:
    as of `Trained`.
    """

    first: int
    codes: bytes
    loss: float
    seconds: float = 0.0
    steps: int = 0
    samples: int = 0
    trouble: str = ""
    ignored: Ignored | None = None
    spent: PrivacySpent | None = None


@dataclass(frozen=True, slots=True)
class TrainLocally(Request[TrainedLocally]):
    """Make `count` entries of our log `log`, at its steps `first` and on, and add each to the sum
    at once.

    0: only train, if the mode can. `size_max`: the largest size of an entry, in the units of its
    code; 0: no limit. `authors`: the number of authors in the swarm, ourselves included.
    """

    first: int
    count: int
    size_max: int = 0
    authors: int = 1
    log: LogId = LogId(b"")


@dataclass(frozen=True, slots=True)
class Applied:
    """Answer to `Apply`: the sum has changed."""


@dataclass(frozen=True, slots=True)
class Apply(Request[Applied]):
    """Take entries out of the sum, then add others, maybe of the same steps.

    Skip those that are out, or in, already.
    """

    add: tuple[EntryRange, ...]
    retract: tuple[EntryRange, ...] = ()


@dataclass(frozen=True, slots=True)
class Fingerprinted:
    """Hash of recipe and sum (16 bytes)."""

    state: bytes


@dataclass(frozen=True, slots=True)
class Fingerprint(Request[Fingerprinted]):
    """Hash the sum."""


@dataclass(frozen=True, slots=True)
class Compacted:
    """Result of a compaction: the ledger checkpoint is durable, and also blob `digest`.

    With a `reason`, nothing has changed.
    """

    digest: Digest
    size: int
    reason: str = ""
    leaves: tuple[bytes, ...] = ()


@dataclass(frozen=True, slots=True)
class Compact(Request[Compacted]):
    """Make a durable ledger checkpoint of the sum as it was at `vector`.

    `tail`: all entries in the sum above it, to be left out.
    """

    vector: tuple[PrefixHash, ...]
    tail: tuple[EntryRange, ...]


@dataclass(frozen=True, slots=True)
class Adopted:
    """Result of an adoption: the sum is now that of `vector`, durably.

    With a `reason`, nothing has changed.

    `again`: the ledger checkpoint isn't at fault (our disk is full), so another try may succeed.
    """

    vector: tuple[PrefixHash, ...]
    reason: str = ""
    again: bool = False


@dataclass(frozen=True, slots=True)
class Adopt(Request[Adopted]):
    """Replace our sum by that of ledger checkpoint `digest`, fetched and verified.

    Our entries above its checkpoint are applied again afterwards.
    """

    digest: Digest
