"""Merges of received models into the node's own, with a test of the result.

The same for a task, a user's loop, and simulations.

Owns a node's memory between merges: losses, distances, and the start of local steps (`momentum`). A
`ModelHost` holds the model and tests it. Must never keep a model whose loss isn't finite.

**Momentum:** received models are half a round old and more, so a merge undoes a part of the node's
latest progress. After a merge, local steps therefore begin a little farther along the way from the
last merged model to this one (`go_on`). The merged model itself, which peers and users get and
which is tested, stays as it is.

Source: the slow momentum of SlowMo (Wang et al. 2020, arXiv 1910.00643), here without a memory of
its own.

**Usual distance:** models farther from the own one than usual weigh less in a merge, under any
merge rule.

A lie moves a model away from the honest ones, the farther the more harm it does. A single merge of
two or three models doesn't show which one is far; several merges do. So a node remembers the
distances of received models, and a model that is much farther weighs by the inverse square of its
distance. Measured with attacks by attackers among twenty nodes: SECURITY.md.

Owns this memory, one for each node. Must never shut a peer out: a distance that repeats becomes
usual. Distant models weigh in full where two of them are as near to each other as is usual. That
happens when parts of a swarm meet, which the merge rule handles in its own way.

**Local losses:** models that are wrong about a node's own data weigh less in a merge, under any
merge rule.

Where most peers of a node lie, their distance is the usual one, and each of their models harms a
merge so little that it is kept. But a model trained on the opposite of the truth is far more wrong
about a node's data than an untrained one. So when a merge undoes more than a tenth of a node's
progress, each model is tried on local data. From then on that happens in every merge, until the
models of some five merges were right. A wrong model weighs by the inverse square of its loss.
Measured: SECURITY.md.

An honest model is wrong, too, about classes that it has never seen. Young models all are, so more
loss is tolerated while the best model tried lately isn't good either.

Owns this memory, one for each node. Must never shut a peer out. Where all others seem wrong, as to
the only node that knows a class, all weigh in full, and a model with less weight still moves the
node a little with each merge.

**Acceptance** of merged models on local data, and retries without harmful inputs. The same for
daemon, loop and simulator.

Owns the decisions around a merge rule: which inputs can't be merged, how high the merged model's
loss may be, and which retries follow. Must never change a model, nor shut a node out for good.

On a skewed shard a merged model is rightly worse than the one before, whose last steps used that
very data. So the gate compares with the losses that earlier merges left. Before the first merge the
loss of the untrained model takes their place.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from statistics import quantiles
from typing import Protocol

import torch

from p2pnode.protocols.encoding.tensors import Model, ModelError, Schema, State, check
from p2pnode.protocols.merging.adaptive import AGREE_MIN, Adaptive
from p2pnode.protocols.merging.aligned import Aligned, holds
from p2pnode.protocols.merging.base import KEPT, BadInput, MergeRule, Received
from p2pnode.protocols.merging.comparison import Comparison, Sampled, compare, distances, sample

# Models, from some five merges; with more it would lag behind a swarm that learns fast (guess).
REMEMBERED = 16
# The usual distance is the lower quartile: of few peers half may be attackers. Honest models are up
# to this many times as far (measured; 1.5 times the median does as well, except for models that are
# too large).
SPARED = 2.0
LEAST = 1e-6  # the least part of its weight that a model keeps


class UsualDistance:
    """Distances of the models that one node received lately."""

    def __init__(self) -> None:
        self._seen: tuple[float, ...] = ()  # the latest last

    def judge(
        self, schema: Schema, own: Model, received: Sequence[Model]
    ) -> tuple[list[float], list[float]]:
        """Return the distance of each received model, and the part of its weight that it keeps.

        An unsound model keeps all.
        """
        sound = []
        samples = [sample(schema, own)]
        for index, model in enumerate(received):
            try:
                samples.append(sample(schema, model))
                sound.append(index)
            except (ModelError, KeyError):
                continue  # the merge rule reports the fault
        apart = [math.inf] * len(received)
        parts = [1.0] * len(received)
        found = distances(schema, samples[0], samples[1:])
        for index, distance, part in zip(
            sound, found, self.parts(found, lambda: compare(schema, samples)), strict=True
        ):
            apart[index] = distance if math.isfinite(distance) else math.inf
            parts[index] = part
        return apart, parts

    def parts(self, apart: Sequence[float], look: Callable[[], Comparison]) -> list[float]:
        """Return the part of its weight that each model keeps, by its distance.

        `look`: compare all models, the own one first.
        """
        known = [distance for distance in apart if math.isfinite(distance)]
        together = [*self._seen, *known]
        usual = (
            quantiles(together, n=4, method="inclusive")[0] if len(together) > 1 else sum(together)
        )
        self._seen = (*self._seen, *known)[-REMEMBERED:]
        if usual == 0 or not any(distance > SPARED * usual for distance in known):
            return [1.0] * len(apart)
        found = look()
        parts = []
        strange = (found.agreement[0] < AGREE_MIN).tolist()
        close = (found.distance <= SPARED * usual).tolist()
        for at, distance in enumerate(apart, 1):
            has_fellow = any(close[at][other] for other in range(1, len(apart) + 1) if other != at)
            is_far = math.inf > distance > SPARED * usual and not (strange[at] and has_fellow)
            parts.append(max(LEAST, (SPARED * usual / distance) ** 2) if is_far else 1.0)
        return parts


UNDONE = 0.1  # of a node's progress that a merge may undo: without skew hardly any does (measured)
# Times the lowest remembered loss that is tolerated beyond the loss of the untrained model. At 0
# nodes of two classes each learn slower (digits, in step, after 100 steps 0.58 in place of 0.70);
# twice as much does as well (one seed).
BORNE = 4.0


class LocalLosses:
    """Losses of received models on one node's data.

    `untrained`: the loss of the untrained model there.
    """

    def __init__(self, untrained: float) -> None:
        self._untrained = untrained
        self._seen: tuple[float, ...] = ()  # the latest last

    def asks(self, merged: float, present: float) -> bool:
        """Return True if to try each model, after a merge that takes the loss from `present` to
        `merged`.
        """
        if not math.isfinite(self._untrained):
            return False
        undoes_little = merged - present <= UNDONE * max(0.0, self._untrained - present)
        return not undoes_little or any(loss > self._borne for loss in self._seen)

    def parts(self, losses: Sequence[float]) -> list[float]:
        """Return the part of its weight that each model keeps, from its loss on local data."""
        self._seen = (*self._seen, *filter(math.isfinite, losses))[-REMEMBERED:]
        return [_part(loss, self._borne) for loss in losses]

    @property
    def _borne(self) -> float:
        """Return the highest loss at which a model weighs in full."""
        return self._untrained + BORNE * max(0.0, min(self._seen, default=0.0))


def _part(loss: float, borne: float) -> float:
    """Return the inverse square of `loss`, relative to `borne`, also where losses are below
    zero.
    """
    if loss <= borne:
        return 1.0
    return (
        max(LEAST, (abs(borne) / (abs(borne) + loss - borne)) ** 2)
        if math.isfinite(loss)
        else LEAST
    )


# How far `usual` moves with each merge (measured: 0.125 to 0.25 refuse the same honest ones).
FOLLOWED = 0.25
RETRIES_MAX = 2  # each costs a merge and a test on local data
# Of its weight: a model left less than this is excluded from the merge, and reported
# (`LocalLosses.parts`).
HARMFUL = 0.01


class MergeGate:
    """Limit on the loss of a merged model, on a node's own data.

    `usual`: about the loss that recent merges left. It begins at `untrained`, the loss of the
    untrained model, and follows the merges that are kept. While merges are refused it returns
    there, so no refusal lasts for ever. A merged model's loss may exceed the higher of `usual` and
    the present loss by (`tolerance` - 1) times what there is to lose.
    """

    def __init__(self, untrained: float, tolerance: float) -> None:
        self._untrained = untrained
        self._tolerance = tolerance
        self.usual = untrained

    def limit(self, present: float) -> float:
        """Return the highest accepted loss, given that of the `present` model.

        Infinite where no loss is known.
        """
        known = [loss for loss in (self.usual, present) if math.isfinite(loss)]
        if not known:
            return math.inf
        start = self._untrained if math.isfinite(self._untrained) else max(known)
        return max(known) + (self._tolerance - 1) * max(abs(start), start - min(self.usual, start))

    def lets_through(self, merged: float, present: float, *, judged: bool = True) -> bool:
        """Return True if to keep a merged model with this loss, in place of one with loss
        `present`.

        Never if it isn't finite.

        `judged`: False accepts any finite loss, where local data don't judge.
        """
        good = math.isfinite(merged) and merged <= self.limit(present)
        goal = min(merged, self._untrained) if good else self._untrained
        if math.isfinite(goal):
            self.usual += FOLLOWED * (goal - self.usual)
        return good or (not judged and math.isfinite(merged))


@dataclass(frozen=True, slots=True)
class Judged:
    """Result of a merge. Received models are named by index.

    `used`: those in the merged model. `faults`: those that couldn't be merged, and the reason.
    `harmful`: those excluded before the merge was kept, or a single one that was refused.
    `distances`: of each from the own model (L2, root mean square over weight matrices); infinite if
    unknown. `loss`: of the merged model on local data, NaN without one. `write_error`: the reason
    why a good model couldn't be written.
    """

    kept: bool
    used: tuple[int, ...]
    faults: dict[int, str]
    harmful: tuple[int, ...] = ()
    distances: tuple[float, ...] = ()
    loss: float = math.nan
    write_error: str = ""


def merge_judged(
    rule: MergeRule,
    schema: Schema,
    own: Model,
    own_weight: float,
    received: Received,
    usual: UsualDistance,
    keep: Callable[[State], bool],
    look: Callable[[Sequence[Model]], Sequence[float]] | None = None,
) -> Judged:
    """Merge the sound models of `received`, and pass the result to `keep`, which returns whether it
    is good enough.

    After a refusal the merge is repeated with the parts of the weights that `look` returns, if
    given. Then it is repeated without the most distant model, `RETRIES_MAX` times at most. `usual`:
    the node's memory of distances; a model farther away weighs less. Errors as `MergeRule.merge`,
    except BadInput.
    """
    left = list(range(len(received)))
    faults = dict[int, str]()
    own = Sampled(own)
    models = [Sampled(model) for _, model in received]
    distances, parts = usual.judge(schema, own, models)
    received = [
        (weight * part, model)
        for (weight, _), part, model in zip(received, parts, models, strict=True)
    ]

    def merge_sound() -> State | None:
        """Merge the sound models among those `left`, if there are any.

        Move the others to `faults`.
        """
        while left:
            try:
                return rule.merge(schema, own, own_weight, [received[index] for index in left])
            except BadInput as error:
                faults[left.pop(error.index)] = error.reason
        return None

    merged = merge_sound()
    first = tuple(left)
    harmful = tuple[int, ...]()
    retries = 0
    while merged is not None:
        if keep(merged):
            return Judged(True, tuple(left), faults, harmful, tuple(distances))
        merged = None  # frees its memory
        if look is not None:
            found = dict(zip(left, look([models[index] for index in left]), strict=True))
            look = None
            received = [
                (weight * found.get(index, 1.0), model)
                for index, (weight, model) in enumerate(received)
            ]
            harmful = tuple(index for index, part in found.items() if part < HARMFUL)
        elif retries < RETRIES_MAX and len(left) > 1:
            retries += 1
            harmful = (max(left, key=distances.__getitem__),)
        else:
            break
        left = [index for index in left if index not in harmful]
        merged = merge_sound()
    return Judged(False, first, faults, first if len(first) == 1 else (), tuple(distances))


def fitted(
    rule: MergeRule, schema: Schema, model: Model, outputs: Callable[[Model], object]
) -> MergeRule:
    """Return `rule`, without matching of units where that would change what a model of this
    architecture computes.

    `outputs`: returns a model's outputs for some fixed inputs, in evaluation mode. Called
    `aligned.CHECKS` + 2 times at most.
    """
    without = unmatched(rule)
    return rule if without == rule or holds(schema, model, outputs) else without


def unmatched(rule: MergeRule) -> MergeRule:
    """Return `rule` with all units left in place, for models that others add entries to, as in a
    ledger.
    """
    match rule:
        case Aligned():
            return rule.inner
        case Adaptive():
            return Adaptive(aligning=False)
    return rule


Kept = Callable[[], Model]  # reads a stored model

# Weight of the way to the own model, relative to that to the merged one (measured:
# docs/figures/gossip.md).
OWN_PART = 0.5
# Squared distance, relative to the model's own square: with units in other orders it is nearly 2
# (guess).
ELSEWHERE = 0.5
STEPS_FULL = 5  # local steps; after longer rounds full momentum leads astray (measured)


def reach(momentum: float, steps: int) -> float:
    """Return the momentum before a round of `steps` local steps."""
    return momentum * min(1.0, STEPS_FULL / max(1, steps))


@torch.no_grad()
def go_on(schema: Schema, model: State, last: Kept, own: Kept, momentum: float) -> None:
    """Move `model` to the start of local steps: model + momentum · ((model - last) + `OWN_PART` ·
    (own - last)).

    `model` was just merged, `last` is the result of the merge before, and `own` the node's model
    before this merge. Tensors that aren't merged (`KEPT`) stay. So does a model whose units a merge
    has reordered. `last` and `own` are read one after the other, so that only one is in memory.
    """
    if _is_elsewhere(schema, model, own()):
        return
    away = (1 + OWN_PART) * momentum
    # The next line scales this by 1 + `away`.
    _move(schema, model, own, OWN_PART * momentum / (1 + away))
    _move(schema, model, last, -away)


def _is_elsewhere(schema: Schema, model: Model, other: Model) -> bool:
    """Return True if a merge has reordered hidden units, or adopted a model that began
    elsewhere.
    """
    away = size = 0.0
    for spec in schema.tensors:
        if spec.role not in KEPT:
            here = model[spec.name].float()
            there = other[spec.name].to(model[spec.name].device).float()
            away = away + float((here - there).square().sum())
            size = size + float(there.square().sum())
    return away > ELSEWHERE * size


def _move(schema: Schema, model: State, other: Callable[[], Model], part: float) -> None:
    """Move `model` a `part` of the way towards `other`."""
    there = other()
    for spec in schema.tensors:
        if spec.role not in KEPT:
            here = model[spec.name]
            here.add_(there[spec.name].to(here.device) - here, alpha=part)


class ModelHost(Protocol):
    """Host of a model that is being trained.

    Models are the tensors of the schema, by name; losses are on the node's own data.
    """

    def shared(self) -> State:
        """Return the tensors that peers get."""

    def change(self, how: Callable[[State], None]) -> None:
        """Let `how` change the tensors that peers get."""

    def handed_over(self) -> Kept:
        """Return a reader of the model as peers know it now.

        It still works after the model has changed.
        """

    def replace(self, merged: State) -> tuple[float, float]:
        """Put `merged` in the model's place.

        Return its loss, and the loss of the model before it.
        """

    def roll_back(self) -> None:
        """Undo the last `replace`, to the bit."""

    def keep(self) -> None:
        """Publish the merged model. Raise OSError when it can't be written."""

    def loss_of(self, model: Model) -> float:
        """Return the loss of a received model, NaN without one."""


class Merger:
    """Merges of one node.

    `untrained`: the loss of the untrained model. `tolerance`, `momentum`: as in the config.

    `tries_each`: try received models one by one where a merge undoes much (`LocalLosses`).
    """

    def __init__(
        self,
        rule: MergeRule,
        schema: Schema,
        untrained: float,
        tolerance: float,
        momentum: float,
        *,
        tries_each: bool,
    ) -> None:
        self.rule = rule
        self.schema = schema
        self.momentum = momentum
        self._tries_each = tries_each
        self.gate = MergeGate(untrained, tolerance)
        self.usual = UsualDistance()
        self.losses = LocalLosses(untrained)
        self.is_merged = False  # the model comes straight from a merge
        self.last: Kept | None = None  # the last merge's result, if local steps came after it
        # Result of the merge before, and the model before this one.
        self._onward: tuple[Kept, Kept] | None = None

    def begin_steps(self, host: ModelHost, steps: int) -> None:
        """Prepare a round of local steps: after a merge they begin farther on."""
        self.last = host.handed_over() if self.is_merged else None
        if self._onward is not None:
            last, own = self._onward
            host.change(
                lambda model: go_on(self.schema, model, last, own, reach(self.momentum, steps))
            )
        self.is_merged = False
        self._onward = None

    def merge(
        self, host: ModelHost, own_weight: float, received: Received, *, judged: bool = True
    ) -> Judged:
        """Merge the sound models of `received`.

        Keep the result if its loss is acceptable, or always if not `judged`.
        """
        loss = math.nan
        write_error = ""
        tries = self._tries_each

        def keep(merged: State) -> bool:
            nonlocal loss, write_error
            loss, present = host.replace(merged)
            if (tries and self.losses.asks(loss, present)) or not self.gate.lets_through(
                loss, present, judged=judged
            ):
                host.roll_back()
                return False
            try:
                host.keep()
            except OSError as error:
                write_error = str(error)
                host.roll_back()
            return True  # on a full disk another merge would fail, too

        def look(models: Sequence[Model]) -> list[float]:
            nonlocal tries
            tries = False
            return self.losses.parts([host.loss_of(model) for model in models])

        before = self.before_merge(host)
        found = merge_judged(
            self.rule,
            self.schema,
            host.shared(),
            own_weight,
            received,
            self.usual,
            keep,
            look if tries else None,
        )
        found = replace(
            found, kept=found.kept and not write_error, loss=loss, write_error=write_error
        )
        if found.kept:
            self.after_merge(before)
        return found

    def before_merge(self, host: ModelHost) -> Kept | None:
        """Return the present model, if `after_merge` needs it."""
        return host.handed_over() if self.last is not None and self.momentum else None

    def after_merge(self, before: Kept | None) -> None:
        """Record that the model comes from a merge."""
        self._onward = None if before is None or self.last is None else (self.last, before)
        self.is_merged = True
        self.last = None


def is_sound(schema: Schema, model: Model) -> bool:
    """Return True if peers would accept a model: finite, and not about to overflow."""
    try:
        check(schema, model)
    except ModelError:
        return False
    return True
