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

# Peers take up to 50 times as many entries from one author as a node makes at 0.05 s each.
POISONER_SPEEDUP = 10


class ZerothOrderModel(LedgerModel):
    """Learns from measured gradients. Batches of `samples` come in `order`; `task` has their loss.

    A member that `lies` publishes the opposite of each gradient: as large as possible, or in its
    own size where sizes are checked. It makes entries `POISONER_SPEEDUP` times as fast as others: a
    node that knows one whole gradient knows how the loss changes in any direction.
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
            losses.append(float(self._task.loss(call_model(self.sum.model, inputs), targets)))
            return losses[-1]

        for step in range(effect.first, effect.first + effect.count):
            inputs, targets, _ = self._samples.take(next(self._order))
            gradient = self.sum.probe(
                step, loss, materialize=False, relative=bool(self._task.reward)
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
        self.sum.materialize()
        return codes, sum(losses) / max(1, len(losses))

    def change(self, add: Sequence[EntryRange], retract: Sequence[EntryRange]) -> None:
        """See `LedgerModel`."""
        super().change(add, retract)
        self.sum.materialize()

    def digest_of(self, spans: Sequence[EntryRange]) -> bytes:
        """Return what `spsa.digest` would be if these were all the entries, added from nothing."""
        fresh = SpsaModel(self.sum.model, self.sum.recipe, self.sum.swarm, self.sum.log)
        fresh.add(*spans)
        return fresh.digest
