"""Simulated `sparse` swarms that publish random updates, to measure the protocol without training.

Cores, frames, disks and checkpoints are the simulator's own, and each node keeps a real integer
sum. The simulator's checks are off, because their cost grows with the square of the number of
members.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from functools import cache, partial
from hashlib import sha256
from typing import Any
from unittest.mock import patch

import numpy as np

from p2pnode.protocols.api.jobs import TrainedLocally, TrainLocally, Verdict
from p2pnode.protocols.ledger.mode import LedgerMode
from p2pnode.protocols.sparse.code import SparseCode, UpdateHeader
from p2pnode.protocols.spsa.entry_sum import STATE_BYTES, EntrySum
from p2pnode.protocols.wire.entries import EntryRange, PrefixHash
from p2pnode.protocols.wire.identity import LogId
from p2pnode.simulations.scenarios.loading import load
from p2pnode.simulations.simulation import Simulation
from p2pnode.simulations.swarm.ledger_checks import LedgerChecks
from p2pnode.simulations.training.learners import Learners
from p2pnode.training.ledger_rounds import counts_of


def random_entry(code: SparseCode, seed: int = 0, header: UpdateHeader | None = None) -> bytes:
    """Return an entry with random indices and signs, by default at the default density."""
    header = header or UpdateHeader(density=code.default_density)
    kept = code.kept(header.density)
    rng = np.random.default_rng(seed)
    shape = (code.blocks, kept)
    shortest_block = code.length - code.block * (code.blocks - 1)
    order = rng.random((code.blocks, shortest_block)).argsort(1)
    places = np.sort(order[:, :kept])
    levels = np.full(code.blocks, 80)
    return code.entry(
        header, places, levels, levels + 8, rng.integers(2, size=shape), rng.integers(2, size=shape)
    )


class UntrainedModel(EntrySum):
    """Stands in for a `LedgerModel`, its `sum` and its `rounds`. It repeats one random entry.

    Args:
        code: The layout of entries.
        steps: Returns the number of steps that a round would take.
        index: The node's index, which seeds its entry.
    """

    def __init__(
        self, code: SparseCode, steps: Callable[[TrainLocally], int], index: int, *_: object
    ) -> None:
        super().__init__(code.entry_bytes)
        self.steps = steps
        self.sum = self
        self.rounds = self
        self._code = code
        self._entry = cache(partial(random_entry, code, index))
        self._values = np.zeros(code.parameters, np.int32)

    @property
    def digest(self) -> bytes:
        return sha256(self._values).digest()[:STATE_BYTES]

    def _change(self, spans: Sequence[EntryRange], sign: int) -> None:
        for span in spans:
            indices, changes = self._code.integers(span.codes, span.first)
            np.add.at(self._values, indices, sign * changes)

    def train(self, job: TrainLocally) -> TrainedLocally:
        density = job.density or self._code.default_density
        header = UpdateHeader(density=density, requested_density=job.requested_density)
        codes = self._entry(header) * job.count
        self.add(EntryRange(job.log, job.first, codes))
        return TrainedLocally(job.first, codes, loss=1.0)

    def change(
        self, add: Sequence[EntryRange], retract: Sequence[EntryRange], forget: Sequence[LogId]
    ) -> None:
        if retract:
            self.retract(*retract)
        self.forget(forget)
        self.add(*add)

    def set_vector(self, vector: Sequence[PrefixHash]) -> None:
        self.counts = counts_of(vector)

    def dump(self) -> bytes:
        return self._values.tobytes()

    def inspect(self, values: bytes) -> tuple[Verdict, str]:
        return Verdict.GOOD, ""

    def adopt(self, counts: Mapping[LogId, int], values: bytes, **_: object) -> None:
        self.counts = dict(counts)
        self._values = np.frombuffer(values, np.int32).copy()


@contextmanager
def untrained_swarm(
    code: SparseCode, steps: Callable[[TrainLocally], int], settings: Sequence[str], seed: int = 1
) -> Iterator[Simulation]:
    """Yield an unstarted simulation of the `quickstart` scenario with these settings."""
    initialize = Learners.__init__

    def with_code(learners: Learners, *arguments: Any) -> None:
        initialize(learners, *arguments)
        vars(learners).update(code=code, ledger_model=partial(UntrainedModel, code, steps))

    def ignore(*_: object) -> None:
        pass

    unchecked = {"started": ignore, "after": ignore, "after_job": ignore}
    with (
        patch.object(Learners, "__init__", with_code),
        patch.object(Simulation, "_every", ignore),
        patch.multiple(LedgerChecks, **unchecked),
    ):
        defaults = ("mode=sparse", "hidden=[4]", "alpha=0", "target_accuracy=0")
        yield Simulation(load("quickstart", [*defaults, *settings], seed))


def ledger_modes(simulation: Simulation) -> list[LedgerMode]:
    """Return the ledger mode of each running node."""
    return [mode for node in simulation.swarm.alive if (mode := node.core.mode(LedgerMode))]
