"""A training loop adopts its peers' ledger checkpoints, and survives forged ones."""

from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest
import torch
from torch import Tensor
from torch.nn.functional import cross_entropy

from p2pnode.ipc.messages import WriteCheckpoint
from p2pnode.learning.files.sum_file import write_sum
from p2pnode.protocols.api.jobs import Adopt, Adopted, Inspect, SaveSum, Verdict
from p2pnode.protocols.sparse.model import UNIT
from p2pnode.protocols.wire.entries import PrefixHash
from p2pnode.protocols.wire.merkle import Digest
from p2pnode.tasks.digits import digits
from p2pnode.tasks.task import Shard
from tests.support.meetings import DIGITS_PARAMETERS, dead_units
from tests.support.sparse_loop import Loop

FORGED = Digest(b"f" * 32)


class DigitsLoop(Loop):
    """Learns the classes 0 to 4 if its number is 1, and else the classes 5 to 9."""

    def __init__(
        self, number: int, directory: Path, stack: ExitStack, saved: Path | None = None
    ) -> None:
        torch.manual_seed(0)
        task = digits(Shard(0, 1, 0, None))
        super().__init__(number, 0.0, directory, stack, model=task.model, saved=saved)
        self.blobs = directory / str(number) / "blobs"
        self.reports_loss = True
        inputs, labels = task.train_data
        is_local = (labels < 5) == (number == 1)
        self.inputs = inputs[is_local]
        self.labels = labels[is_local]
        self._optimizer = torch.optim.SGD(self.model.parameters(), 0.1)

    def step(self) -> None:
        batch = torch.randint(len(self.labels), (32,))
        loss = cross_entropy(self.model(self.inputs[batch]), self.labels[batch])
        self._optimizer.zero_grad()
        loss.backward()  # type: ignore[no-untyped-call]
        self._optimizer.step()
        self.loop.step(loss if self.reports_loss else None)

    def train(self, rounds: int, *peers: DigitsLoop) -> list[Verdict | None]:
        """Run some rounds, and return their verdicts."""
        return [self.round(*peers, authors=1 + len(peers)).verdict for _ in range(rounds)]

    def accuracy(self, *, shared: bool = False) -> float:
        weights = self.session.shared_weights() if shared else {}
        with torch.no_grad():
            outputs = torch.func.functional_call(self.model, weights, (self.inputs,))
        return float((outputs.argmax(1) == self.labels).float().mean())

    def save(self) -> Digest:
        digest: Digest = self.ask(
            SaveSum((PrefixHash(self.log, self.learner.model.position, bytes(32)),))
        ).digest
        return digest

    def forge(self, changes: Tensor) -> None:
        """Store the blob `FORGED`. Its vector lists only this loop's log, as if it were alone."""
        vector = [PrefixHash(self.log, max(1, self.learner.model.position), bytes(32))]
        layout = self.learner.store.layout
        write_sum(self.blobs / FORGED.hex(), layout, vector, (changes / UNIT).int())

    def adopt_dead_units(self, probation_rounds: int) -> None:
        self.forge(dead_units())
        assert self.ask(Inspect(FORGED)).verdict is Verdict.SUSPECT
        assert self.ask(Adopt(FORGED, probation_rounds=probation_rounds)) == Adopted(
            verdict=Verdict.SUSPECT
        )


MakeLoop = Callable[..., DigitsLoop]


@pytest.fixture
def make_loop(tmp_path: Path) -> Iterator[MakeLoop]:
    with ExitStack() as stack:
        yield lambda number, saved=None: DigitsLoop(number, tmp_path, stack, saved)


@pytest.mark.slow
def test_after_a_split_the_model_knows_the_classes_of_both_loops(make_loop: MakeLoop) -> None:
    winner = make_loop(1).restore()
    loser = make_loop(2).restore()
    winner.train(15)
    loser.train(15)
    digest = winner.save()
    (loser.blobs / digest.hex()).write_bytes((winner.blobs / digest.hex()).read_bytes())
    assert loser.ask(Inspect(digest)).verdict is Verdict.SUSPECT
    assert loser.ask(Adopt(digest, keep=0.5, probation_rounds=200)) == Adopted(
        verdict=Verdict.SUSPECT
    )
    assert loser.accuracy(shared=True) < 0.05
    verdicts = []
    for _ in range(25):
        verdicts += loser.train(1, winner)
        winner.train(1, loser)
    assert verdicts[-1] is Verdict.GOOD
    assert Verdict.BAD not in verdicts
    assert min(loop.accuracy(shared=True) for loop in (winner, loser)) > 0.75


@pytest.mark.parametrize(("rounds", "change"), [(1, 64.0), (5, 64.0), (5, 8.0)])
def test_garbage_is_bad(make_loop: MakeLoop, rounds: int, change: float) -> None:
    loop = make_loop(1).restore()
    loop.train(rounds)
    loop.forge(torch.full((DIGITS_PARAMETERS,), change))
    assert loop.ask(Inspect(FORGED)).verdict is Verdict.BAD


def test_restart_on_probation_does_not_resume_the_unproven_model(
    make_loop: MakeLoop, tmp_path: Path
) -> None:
    loop = make_loop(1).restore()
    loop.train(15)
    saved = loop.save()
    loop.adopt_dead_units(probation_rounds=200)
    loop.train(1)
    loop.ask(WriteCheckpoint(tmp_path / "checkpoint", {}))
    assert make_loop(1, tmp_path / "checkpoint").restore(checkpoint=saved).accuracy() > 0.9


def test_resumed_loop_remembers_its_untrained_loss(make_loop: MakeLoop, tmp_path: Path) -> None:
    """Otherwise it would see no progress that a checkpoint could lose."""
    loop = make_loop(1).restore()
    loop.train(15)
    saved = loop.save()
    loop.ask(WriteCheckpoint(tmp_path / "checkpoint", {}))
    resumed = make_loop(1, tmp_path / "checkpoint").restore(checkpoint=saved)
    resumed.train(1)
    resumed.adopt_dead_units(probation_rounds=2)
    assert resumed.train(2) == [Verdict.SUSPECT, Verdict.BAD]


@pytest.mark.parametrize("has_ended", [False, True], ids=["no loss", "ended"])
def test_probation_ends_without_losses(make_loop: MakeLoop, has_ended: bool) -> None:
    loop = make_loop(1).restore()
    loop.reports_loss = has_ended
    loop.train(10)
    rounds = 1 if has_ended else 6
    loop.adopt_dead_units(probation_rounds=rounds)
    if has_ended:
        loop.loop.end()
    assert loop.train(rounds)[-1] is Verdict.GOOD
