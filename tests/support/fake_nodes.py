"""Nodes for `Swarm` whose models are random bytes."""

import random
from dataclasses import replace
from typing import Any

from p2pnode.protocols.api import effects as fx
from p2pnode.protocols.api import events as ev
from p2pnode.protocols.wire.merkle import Digest
from tests.support.core import SIZE, blob
from tests.support.core_tables import check_tables
from tests.support.swarm import Node, Swarm

MERGE_S = 0.1
# Events between two checks of a core's tables. A check costs as much as an event, and an overfull
# table stays overfull.
LOOK_EVERY = 7


class FakeNode(Node):
    """Records all effects, and checks its core's deadline and tables.

    Attributes:
        train_s: The duration of a round. With None, no round ever ends.
        ticks_at_once_max: The ticks that its modes may need to react to each other's changes.
        learned: The models that it has trained.
    """

    ticks_at_once_max = 0

    def __init__(self, *, train_s: float | None = 0.5, **options: Any) -> None:
        super().__init__(**options)
        self.train_s = train_s
        self.size = options.get("size", SIZE)
        self.learned: set[Digest] = set()
        self._handled = 0

    def boot(self, **options: Any) -> None:
        super().boot(**options)
        self.keep(blob("initial", self.size))
        self.post(ev.Tick())

    def process(self, event: ev.Event) -> list[fx.Effect]:
        now = self.swarm.now
        effects = self.core.handle(event, now)
        for _ in range(self.ticks_at_once_max):
            if self.core.deadline <= now:
                effects += self.core.handle(ev.Tick(), now)
        assert self.core.deadline > now, "a deadline that has passed is a busy loop"
        self._handled += 1
        if self._handled % LOOK_EVERY == 0:
            check_tables(self.core)
        return effects

    def carry_out(self, effect: fx.Effect) -> None:
        recorded = replace(effect, data=b"") if isinstance(effect, fx.WriteChunk) else effect
        self.swarm.history.append((self.swarm.now, self.number, recorded))
        super().carry_out(effect)
        match effect:
            case fx.TrainModel(steps) if self.train_s is not None:
                digest = self.new_model(self.swarm.now)
                self.learned.add(digest)
                self.post(ev.ModelTrained(digest, self.size, steps, 1.0), self.train_s)
            case fx.Merge(_, inputs):
                used = tuple(model.digest for model in inputs)
                assert self.blobs.keys() >= set(used), "merging what isn't there"
                digest = self.new_model(("merged", self.swarm.now))
                self.post(ev.Merged(digest, self.size, True, used), MERGE_S)

    def new_model(self, name: object) -> Digest:
        return self.keep(random.Random(f"{self.number} {name}").randbytes(self.size))


def fake_swarm(count: int, *, joins: bool = True, **options: Any) -> Swarm:
    """Return a started swarm of equal nodes."""
    return Swarm.started([FakeNode(**options) for _ in range(count)], joins=joins)


def adjacent(number: int, count: int) -> list[int]:
    """Return a node's neighbors in a chain."""
    return [other for other in (number - 1, number + 1) if 0 <= other < count]
