"""A simulated node's model in `scalars` mode."""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence

from p2pnode.protocols.api.effects import (
    TrainLocally,
)
from p2pnode.protocols.spsa.model import SpsaModel
from p2pnode.protocols.wire.entries import EntryRange
from p2pnode.simulations.training.ledger_model import LedgerModel
from p2pnode.tasks.samples import Indices, Samples, call_model
from p2pnode.tasks.task import Task

# Peers accept up to 50 times the rate of a node that takes 0.05 s per entry.
POISONER_SPEEDUP = 10


class ZerothOrderModel(LedgerModel):
    """Learns from scalar gradients, measured on batches of `samples` in the given `order`.

    A poisoner negates each gradient, and maximizes its size unless peers check sizes. It also
    creates entries `POISONER_SPEEDUP` times as fast, because one backward pass gives it the
    derivative in every direction.
    """

    sum: SpsaModel

    def __init__(
        self,
        spsa: SpsaModel,
        samples: Samples,
        order: Iterator[Indices],
        task: Task,
        *,
        is_poisoner: bool,
    ) -> None:
        self.sum = spsa
        self._samples = samples
        self._order = order
        self._task = task
        self._is_poisoner = is_poisoner

    def train(self, effect: TrainLocally) -> tuple[bytes, float]:
        """See `LedgerModel`."""
        codes = b""
        losses = list[float]()
        recipe = self.sum.recipe

        def loss() -> float:  # On the current batch.
            losses.append(float(self._task.loss(call_model(self.sum.model, inputs), targets)))
            return losses[-1]

        for step in range(effect.first, effect.first + effect.count):
            inputs, targets, _ = self._samples.take(next(self._order))
            gradient = self.sum.probe(
                step, loss, materialize=False, relative=bool(self._task.reward)
            )
            if not math.isfinite(gradient):
                break
            if self._is_poisoner and recipe.rule.byzantine_max:
                gradient = -gradient
            elif self._is_poisoner:
                gradient = math.copysign(recipe.scale, -gradient)
            code = recipe.encode(gradient)
            self.sum.add(EntryRange(self.sum.log, step, code))
            codes += code
        self.sum.materialize()
        return codes, sum(losses) / max(1, len(losses))

    def change(self, add: Sequence[EntryRange], retract: Sequence[EntryRange]) -> None:
        """See `LedgerModel`."""
        super().change(add, retract)
        self.sum.materialize()

    def digest_of(self, spans: Sequence[EntryRange]) -> bytes:
        """See `LedgerModel`."""
        fresh = SpsaModel(self.sum.model, self.sum.recipe, self.sum.swarm, self.sum.log)
        fresh.add(*spans)
        return fresh.digest
