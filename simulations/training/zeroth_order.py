"""The ledger models of simulated nodes: a model with a sum of entries, the data it learns from, and
the jobs on both.

Owns how entries are made, as the daemon's training process does: by measuring losses, or by local
steps. Must never keep the core's state: after a restart, the core gets the disk's entries and has
all of them applied again.
"""

from __future__ import annotations

import copy
import dataclasses
import math
import threading
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Protocol

import numpy as np
import torch
from torch import Tensor
from torch.nn.functional import cross_entropy

from p2pnode.protocols.api.effects import (
    Adopt,
    Apply,
    Compact,
    Fingerprint,
    Log,
    TrainLocally,
    Trim,
)
from p2pnode.protocols.api.events import (
    Adopted,
    Applied,
    Compacted,
    Event,
    Fingerprinted,
    TrainedLocally,
)
from p2pnode.protocols.encoding.tensors import State, state_of
from p2pnode.protocols.ledger.log_table import join_counts
from p2pnode.protocols.sparse.model import SparseModel
from p2pnode.protocols.sparse.outliers import Outliers
from p2pnode.protocols.sparse.pace import steps_of, swarm_age
from p2pnode.protocols.spsa.model import SpsaModel
from p2pnode.protocols.wire.entries import EntryRange, PrefixHash
from p2pnode.protocols.wire.identity import LogId, PeerId, author_of
from p2pnode.protocols.wire.merkle import Digest
from p2pnode.simulations.environment.disk import Disk, opened, packed
from p2pnode.simulations.training.data import Pairs, cloned
from p2pnode.simulations.training.fleet import measured
from p2pnode.simulations.training.optimizers import require_own
from p2pnode.tasks.balanced import BalancedCrossEntropy
from p2pnode.tasks.evaluation import VALIDATION_SAMPLES_MAX, evaluate_module
from p2pnode.tasks.samples import Indices, Samples, outputs_for
from p2pnode.tasks.task import Task
from p2pnode.training.held_out import HeldOut
from p2pnode.training.local_steps import LocalSteps
from p2pnode.training.personal import fit_to_own_data
from p2pnode.training.watchdog import Heartbeat

# Peers take up to 50 times as many entries from one author as a node makes at 0.05 s each.
HASTE = 10


class LedgerModel(ABC):
    """Model of a node in ledger mode. `sum`: the model and its sum of entries."""

    sum: SpsaModel | SparseModel

    @abstractmethod
    def probe(self, effect: TrainLocally) -> tuple[bytes, float]:
        """Make entries; return them with the mean loss.

        Each is in the sum before the next is made; fewer after divergence.
        """

    def steps(self, effect: TrainLocally) -> int:
        """Return the number of steps of training, or probes, that a call of `probe` takes."""
        return max(1, effect.count)

    @abstractmethod
    def digest_of(self, spans: Sequence[EntryRange]) -> bytes:
        """Return what `sum.digest` would be if these were all the entries, added from nothing."""

    def state(self) -> State:
        """Return the model's tensors as they are now, copied."""
        return cloned(state_of(self.sum.model))

    def change(self, add: Sequence[EntryRange], retract: Sequence[EntryRange]) -> None:
        """Take entries out of the sum, and bring others in.

        Raises ValueError if that would leave steps out.
        """
        self.sum.retract(*retract)
        self.sum.add(*add)

    def without(self, tail: Sequence[EntryRange]) -> tuple[dict[LogId, int], bytes]:
        """Return the number of entries by log and the sum as bytes, both as they would be without
        `tail`.

        Changes nothing.
        """
        values = self.sum.sums.values.clone()
        counts = dict(self.sum.counts)
        self.sum.retract(*tail)
        found = dict(self.sum.counts), self.sum.sums.narrow().numpy().tobytes()
        self.sum.sums.load(values)
        self.sum.counts = counts
        return found

    def adopt(self, counts: dict[LogId, int], values: bytes) -> None:
        """Replace the sum by a snapshot's. Raises ValueError when it isn't one of this model."""
        parameters = self.sum.sums.values.numel()
        dtype = {4 * parameters: torch.int32, 8 * parameters: torch.int64}.get(len(values))
        if dtype is None:
            raise ValueError(
                f"a sum of {len(values)} bytes; this model has {parameters} parameters"
            )
        self.sum.sums.load(torch.frombuffer(bytearray(values), dtype=dtype))
        self.sum.counts = dict(counts)
        self.sum.materialise()


class SparseLedgerModel(LedgerModel):
    """Learns by the daemon's local steps."""

    sum: SparseModel

    def __init__(
        self,
        task: Task,
        log: LogId,
        samples: Samples,
        rng: np.random.Generator,
        byzantine_max: int,
        fitting: int,
        lie: Callable[[Tensor], Tensor] | None = None,
    ) -> None:
        """`task`: with a model of its own.

        `rng`: for the order of `samples`. `byzantine_max`: of the code.

        `fitting`: as of `steps_of`. `lie`: changes the member's difference from the shared model
        before it is published.
        """
        self._task = task
        self._lie = lie
        self._ignored_at: dict[PeerId, int] = {}  # the step at which it first ignored a member
        self._silent_at: int | None = None
        self._fresh = copy.deepcopy(task.model)
        self.sum = SparseModel(task.model, log, byzantine_max)
        self._fitting = fitting
        held_out = HeldOut(task, task.model, Samples.of(task, "test_data", samples.device), rng)
        self.outliers = Outliers(self.sum, lambda values: held_out.compare(self.sum.shown(values)))
        self._local = LocalSteps(task, task.model, samples, rng, threading.Event(), Heartbeat())
        require_own(self._local.optimizer, task.model)

    def probe(self, effect: TrainLocally) -> tuple[bytes, float]:
        age = swarm_age(self.sum.code, self.sum.counts, self._local.steps)
        loss = self._local.learn(self.steps(effect), age)
        if not math.isfinite(loss):
            self.sum.materialise()
            self._local.give_up_round()
            return b"", loss
        if self._lie is None:
            made = self._local.steps
            self.outliers.look(made)
            self._ignored_at = dict.fromkeys(self.sum.ignored, made) | self._ignored_at
            if self._silent_at is None and self.outliers.is_silent:
                self._silent_at = made
        authors = max(1, effect.authors - len(self.sum.ignored))
        steps = range(effect.first, effect.first + (0 if self.outliers.is_silent else effect.count))
        with self.outliers.publishing():
            return b"".join([self._publish(step, authors, effect.size_max) for step in steps]), loss

    def steps(self, effect: TrainLocally) -> int:
        """See `LedgerModel`."""
        return steps_of(self.sum.code, effect.authors, effect.first, effect.count, self._fitting)

    def _publish(self, step: int, authors: int, size_max: int) -> bytes:
        if self._lie is not None:
            learned = self.sum.local - self.sum.common()
            self.sum.local.copy_(self.sum.common() + self._lie(learned))
        codes = self.sum.publish(step, authors, self._local.optimizer.state, size_max).codes
        if self._lie is not None:
            self.sum.local.copy_(self.sum.common() + learned)
        return codes

    def without(self, tail: Sequence[EntryRange]) -> tuple[dict[LogId, int], bytes]:
        """See `LedgerModel`."""
        with self.sum.shown():  # keeps the local model
            return super().without(tail)

    def state(self) -> State:
        """Return the shared model, with running statistics of its own."""
        with self.sum.shown():
            found = super().state()
        samples = self._local.samples
        return found | measured(
            self.sum.model, found, samples.take(range(min(VALIDATION_SAMPLES_MAX, len(samples))))
        )

    def digest_of(self, spans: Sequence[EntryRange]) -> bytes:
        fresh = SparseModel(copy.deepcopy(self._fresh), self.sum.log, self.sum.code.byzantine_max)
        fresh.add(*spans)
        return fresh.digest

    def compared(self, index: int, tested: Pairs, odd: frozenset[PeerId], seed: int) -> Member:
        """Compare the model of member `index` with one trained alone, by the samples `tested`.

        `odd`: the odd members.
        """
        task = self._task
        samples = self._local.samples
        steps = self._local.steps
        rng = np.random.default_rng([seed, index])

        def accuracy(task: Task) -> float:
            return evaluate_module(task, task.model, Samples(tested, samples.device))[1] or 0.0

        # Suits a node without a swarm.
        loss = cross_entropy if isinstance(task.loss, BalancedCrossEntropy) else task.loss
        lonely = dataclasses.replace(task, model=copy.deepcopy(self._fresh), loss=loss)
        LocalSteps(lonely, lonely.model, samples, rng, threading.Event(), Heartbeat()).learn(
            steps, 0
        )
        alone = accuracy(lonely)
        own = cloned(task.model.state_dict())
        with self.sum.shown():
            common = accuracy(task)
            held_out = Samples.of(task, "test_data", samples.device)
            fit_to_own_data(task, task.model, own, samples, held_out, rng, steps, Heartbeat())
            mine = accuracy(task)
        if author_of(self.sum.log) in odd:
            return Member(index, True, alone, common, mine, 0, self._silent_at)
        found_at = min(
            (at for member, at in self._ignored_at.items() if member in odd), default=None
        )
        return Member(
            index, False, alone, common, mine, len(self.sum.ignored.keys() - odd), found_at
        )


class ZerothOrderModel(LedgerModel):
    """Learns from measured gradients. Batches of `samples` come in `order`; `task` has their loss.

    A member that `lies` publishes the opposite of each gradient: as large as possible, or in its
    own size where sizes are checked. It makes entries `HASTE` times as fast as others: a node that
    knows one whole gradient knows how the loss changes in any direction.
    """

    sum: SpsaModel

    def __init__(
        self, spsa: SpsaModel, samples: Samples, order: Iterator[Indices], task: Task, *, lies: bool
    ) -> None:
        self.sum = spsa
        self._samples = samples
        self._order = order
        self._task = task
        self._lies = lies

    def probe(self, effect: TrainLocally) -> tuple[bytes, float]:
        """Measure entries; return them with the mean loss.

        Each is in the sum before the next; fewer after divergence.
        """
        codes = b""
        losses = list[float]()
        recipe = self.sum.recipe

        def loss() -> float:  # of the present batch
            losses.append(float(self._task.loss(outputs_for(self.sum.model, inputs), targets)))
            return losses[-1]

        for step in range(effect.first, effect.first + effect.count):
            inputs, targets, _ = self._samples.take(next(self._order))
            gradient = self.sum.probe(
                step, loss, materialise=False, relative=bool(self._task.reward)
            )
            if not math.isfinite(gradient):
                break
            if self._lies:
                gradient = (
                    -gradient
                    if recipe.rule.byzantine_max
                    else math.copysign(recipe.scale, -gradient)
                )
            code = recipe.encode(gradient)
            self.sum.add(EntryRange(self.sum.log, step, code))
            codes += code
        self.sum.materialise()
        return codes, sum(losses) / max(1, len(losses))

    def change(self, add: Sequence[EntryRange], retract: Sequence[EntryRange]) -> None:
        """See `LedgerModel`."""
        super().change(add, retract)
        self.sum.materialise()

    def digest_of(self, spans: Sequence[EntryRange]) -> bytes:
        """Return what `spsa.digest` would be if these were all the entries, added from nothing."""
        fresh = SpsaModel(self.sum.model, self.sum.recipe, self.sum.swarm, self.sum.log)
        fresh.add(*spans)
        return fresh.digest


# --- jobs -----------------------------------------------------------------------------------------


APPLY_S = 0.01  # for adding entries to the sum, hashing it, and the like
Work = TrainLocally | Apply | Fingerprint | Compact | Adopt


class Host(Protocol):
    """The node, as these jobs see it."""

    def keep(self, data: bytes) -> Digest: ...
    def held(self, digest: Digest) -> bytes | None: ...
    def violated(self, rule: str, text: str) -> None: ...


class SimulatedLedgerJobs:
    """Jobs of a node's training process on its sum, and the writes of its ledger.

    The node carries out one at a time.

    `pace`: gives the seconds for some probes or local steps.
    """

    def __init__(
        self, host: Host, model: LedgerModel, disk: Disk, pace: Callable[[int], float]
    ) -> None:
        self.model = model
        self._host = host
        self._disk = disk
        self._pace = pace
        self.adopted = 0  # snapshots that replaced the sum
        self._made = b""  # the newest snapshot compacted or adopted
        if disk.snapshot:
            self._host.keep(disk.snapshot)
            self._load(disk.snapshot)

    def _load(self, snapshot: bytes) -> tuple[PrefixHash, ...]:
        """Replace the sum by a snapshot's; return its cut.

        Raises ValueError when it isn't one of this model.
        """
        cut, values = opened(snapshot)
        self.model.adopt({mark.log: mark.count for mark in cut}, values)
        return cut

    def seconds(self, effect: Work) -> float:
        """Return the time that a job takes."""
        return self._pace(self.model.steps(effect)) if isinstance(effect, TrainLocally) else APPLY_S

    def done(self, effect: Work) -> Event:
        """Carry out a job whose time is over; return the event for the core."""
        match effect:
            case TrainLocally():
                self.model.sum.log = effect.log
                return TrainedLocally(effect.first, *self.model.probe(effect))
            case Apply(add, retract):
                try:
                    self.model.change(add, retract)
                except ValueError as error:
                    self._host.violated("S6", f"is told to apply what can't be: {error}")
                return Applied()
            case Fingerprint():
                return Fingerprinted(self.model.sum.digest)
            case Compact(cut, tail):
                counts, values = self.model.without(tail)
                below = {mark.log: mark.count for mark in cut}
                if join_counts(counts, below) != below:
                    self._host.violated("S6", "compacts another sum than that of the cut")
                self._made = packed(cut, values)
                return Compacted(self._host.keep(self._made), len(self._made))
            case Adopt(digest):
                if (data := self._host.held(digest)) is None:
                    return Adopted((), "it isn't here")
                try:
                    cut = self._load(data)
                except ValueError as error:
                    return Adopted((), str(error))
                self._made = data
                self.adopted += 1
                return Adopted(cut)

    def written(self, effect: Log | Trim) -> None:
        """Change what is on the disk."""
        disk = self._disk
        match effect:
            case Log(runs, proofs):
                disk.runs.update({(run.log, run.first, run.count): run for run in runs})
                disk.proofs.extend(proofs)
            case Trim(cut):
                floor = {mark.log: mark.count for mark in cut}
                disk.snapshot = self._made
                disk.runs = {
                    key: run
                    for key, run in disk.runs.items()
                    if run.first + run.count > floor.get(run.log, 0)
                }


# --- members --------------------------------------------------------------------------------------
# Members' gain from joining a swarm, and members that are unlike the others (`joining.toml`).
#
# Owns the kinds of odd members, each member's own test data, and the comparison at the end of a
# run. It compares a model trained alone for as many steps, the shared model, and the model fitted
# to the member's own data. Must never let a member train on its test data.


# samples of each member
HELD_OUT = 100
TESTED = 500

Change = Callable[[Tensor, Tensor, int], Pairs]

# Data that isn't prepared as that of the others: from inputs, labels and the number of classes to
# the member's own form
ODD_DATA: Mapping[str, Change] = {
    "shifted": lambda x, y, classes: (x, (y + 1) % classes),
    "inverted": lambda x, y, classes: (x.min() + x.max() - x, y),
    "unnormalised": lambda x, y, classes: (3 * x + 2, y),
    "random": lambda x, y, classes: (
        x,
        torch.randint(classes, y.shape, generator=torch.Generator().manual_seed(0)),
    ),
}
# Published in place of `learned`, a member's difference from the shared model
LIES: Mapping[str, Callable[[Tensor], Tensor]] = {
    "opposite": lambda learned: -learned,
    "opposite8": lambda learned: -8 * learned,
    "poison": lambda learned: -100 * learned,  # as large as counts (`poisoners`)
    "noise8": lambda learned: 8 * learned * torch.sign(torch.randn_like(learned)),
    # Doesn't look like the opposite.
    "sly": lambda learned: torch.where(torch.rand_like(learned) < 0.65, -8.0, 8.0) * learned,
}


@dataclass(frozen=True, slots=True)
class Member:
    """Member at the end of a run. Accuracies are on data like its own.

    `alone`: of a model trained alone for as many steps. `common`: of the shared model, as this
    member sees it. `mine`: of the model fitted to its own data. `ignores`: honest members that it
    ignores. `odd_ignored_at`: the step at which it first ignored an odd member; for an odd member,
    the step at which it fell silent.
    """

    node: int
    is_odd: bool
    alone: float
    common: float
    mine: float
    ignores: int
    odd_ignored_at: int | None


def test_data_like(labels: Tensor, test: Pairs, rng: np.random.Generator) -> tuple[Pairs, Pairs]:
    """Draw samples of `test` with classes as frequent as in `labels`: some to choose models by, and
    others to test the choice.
    """
    inputs, targets = test
    classes = int(max(labels.max(), targets.max())) + 1
    shares = torch.bincount(labels, minlength=classes).double() / len(labels)
    weights = (shares / torch.bincount(targets, minlength=classes).clamp(min=1))[targets].numpy()
    halves = np.array_split(rng.permutation(len(targets)), 2)
    chosen = [
        rng.choice(half, count, p=weights[half] / weights[half].sum())
        for half, count in zip(halves, (HELD_OUT, TESTED), strict=True)
    ]
    return (inputs[chosen[0]], targets[chosen[0]]), (inputs[chosen[1]], targets[chosen[1]])
