"""A large model is published in fragments, and a loop never copies all of it for that."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import ExitStack
from copy import deepcopy
from dataclasses import replace
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import torch
from torch import Tensor, nn

from p2pnode import Private
from p2pnode.ipc.messages import WriteCheckpoint
from p2pnode.learning.files.checkpoint_file import CheckpointFile
from p2pnode.learning.privacy.budget import CHECKPOINT_KEY, Budget
from p2pnode.learning.privacy.loop_budget import StepCounter
from p2pnode.learning.windowed_model import Window, WindowedModel
from p2pnode.loop.host.parameters import SharedParameters
from p2pnode.protocols.api.jobs import Apply, TrainedLocally, TrainLocally
from p2pnode.protocols.sparse import model as sparse_model
from p2pnode.protocols.sparse.code import SLICE
from p2pnode.protocols.sparse.pace import FIRST_STEPS, FRAGMENTS, STEPS
from p2pnode.protocols.wire.entries import EntryRange
from p2pnode.protocols.wire.identity import author_of
from p2pnode.storage.directory import BUDGET_FILE
from tests.support import sparse_loop
from tests.support.learners import sparse_model_of
from tests.support.sparse_loop import InlineLoop

SLICES = 11


class Member(InlineLoop):
    """A loop whose weights follow a noisy path toward a target that all members share."""

    def __init__(
        self,
        author: int,
        directory: Path,
        stack: ExitStack,
        dtype: torch.dtype = torch.float32,
        device: str = "cpu",
    ) -> None:
        torch.manual_seed(0)
        model = nn.Sequential(nn.Linear(301, 333), nn.Conv2d(33, 251, 3), nn.Linear(7, 5))
        model.to(dtype, memory_format=torch.channels_last)  # type: ignore[call-overload]
        self.targets = [
            value.detach() + 0.1 * torch.randn(value.shape) for value in model.parameters()
        ]
        model.to(device)
        self.targets = [target.to(device) for target in self.targets]
        super().__init__(author, 0.0, directory, stack, model=model)
        self.restore()
        self.sparse = self.learner.model
        assert self.sparse.code.slices == SLICES
        assert self.sparse.code.parameters % SLICE
        self.rate = 0.02
        self.entries: list[EntryRange] = []
        self.peer: Member | None = None
        self._generator = torch.Generator().manual_seed(author)

    @torch.no_grad()
    def step(self) -> None:
        for value, target in zip(self.model.parameters(), self.targets, strict=True):
            noise = 0.05 * torch.randn(value.shape, generator=self._generator).to(value.device)
            value += (self.rate * (target + noise - value)).to(value.dtype)
        self.loop.step(self.distance(self.weights))

    @property
    def weights(self) -> Tensor:
        return torch.cat([value.detach().float().flatten() for value in self.model.parameters()])

    def distance(self, weights: Tensor) -> float:
        return float(weights.dist(torch.cat([target.flatten() for target in self.targets])))

    def part(self, **changes: Any) -> TrainedLocally:
        """Make one part of a round, and pass its entries on."""
        first = self.sparse.counts.get(self.log, 0)
        peers = () if self.peer is None else (author_of(self.peer.log),)
        job = TrainLocally(first, SLICES, authors=1 + len(peers), peers=peers)
        result: TrainedLocally = self.ask(replace(job, **changes))
        if result.codes:
            self.entries.append(EntryRange(self.log, first, result.codes))
            if self.peer is not None:
                self.peer.ask(Apply((self.entries[-1],)))
        return result

    def largest_published_change(self) -> float:
        observer = sparse_model_of(deepcopy(self.model).float(), self.log)
        observer.add(*self.entries)
        return float(observer.sums.values.abs().max()) * sparse_model.UNIT

    def round(self) -> list[TrainedLocally]:
        return [self.part() for _ in range(FRAGMENTS)]


@pytest.fixture(autouse=True)
def every_model_is_large(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sparse_model, "SMALL_PARAMETERS_MAX", 0)


@pytest.fixture
def stack() -> Iterator[ExitStack]:
    with ExitStack() as stack:
        yield stack


def make_pair(
    directory: Path, stack: ExitStack, dtype: torch.dtype = torch.float32
) -> tuple[Member, Member]:
    ann, bob = (Member(author, directory, stack, dtype) for author in (1, 2))
    ann.peer, bob.peer = bob, ann
    return ann, bob


def train(*members: Member, rounds: int) -> None:
    for _ in range(rounds * FRAGMENTS):
        for member in members:
            member.part()


def test_a_fragment_ends_at_the_last_slice(tmp_path: Path, stack: ExitStack) -> None:
    ann = Member(1, tmp_path, stack)
    for _ in range(FRAGMENTS):
        ann.part(count=SLICES - 1)

    parts = ann.round()

    assert [len(part.codes) // ann.entry_bytes for part in parts] == [1, 3, 3, 2, 2]


def test_rounds_get_longer_if_they_pause_the_loop_too_much(
    tmp_path: Path, stack: ExitStack
) -> None:
    ann = Member(1, tmp_path, stack)
    ann.round()
    assert ann.loop.steps == FIRST_STEPS

    ann.loop.jobs.job_s += 1000.0
    ann.round()
    before = ann.loop.steps
    ann.round()

    assert ann.loop.steps - before == STEPS


@pytest.mark.long
def test_members_learn_together_and_never_copy_more_than_a_fragment(
    tmp_path: Path, stack: ExitStack, monkeypatch: pytest.MonkeyPatch
) -> None:
    lengths = []
    copy_window = WindowedModel.copy_window

    def recording(model: WindowedModel, *arguments: Any) -> Window:
        window = copy_window(model, *arguments)
        lengths.append(len(window.values))
        return window

    monkeypatch.setattr(WindowedModel, "copy_window", recording)
    ann, bob = make_pair(tmp_path, stack)
    untrained = ann.distance(ann.weights)

    train(ann, bob, rounds=30)

    assert max(lengths) == 3 * ann.sparse.code.length
    assert ann.distance(ann.sparse.shared_parameters()) < 0.1 * untrained
    # An observer gets the same bits from the same entries, in another order.
    observer = Member(3, tmp_path, stack).sparse
    observer.add(*bob.entries, *ann.entries)
    assert observer.digest == ann.sparse.digest == bob.sparse.digest
    assert torch.equal(observer.shared_parameters(), bob.sparse.shared_parameters())


@pytest.mark.slow
@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
def test_idle_loop_follows_its_peer_without_republishing(
    tmp_path: Path, stack: ExitStack, dtype: torch.dtype
) -> None:
    ann, bob = make_pair(tmp_path, stack, dtype)
    bob.rate = 0.0

    train(ann, bob, rounds=6)

    shared = bob.sparse.shared_parameters()
    assert shared.dist(bob.sparse.base) > 5
    assert torch.allclose(bob.weights, shared, atol=1e-5, rtol=2 * torch.finfo(dtype).eps)
    assert bob.largest_published_change() < 1e-5


@pytest.mark.slow
@pytest.mark.parametrize("count", [0, SLICES], ids=["withheld", "begun"])
def test_the_remainder_is_published_in_whole_updates(
    tmp_path: Path, stack: ExitStack, count: int
) -> None:
    ann, bob = make_pair(tmp_path, stack)
    train(ann, bob, rounds=3)
    published = len(ann.entries)
    ann.part(count=count)  # The loop ends in the middle of a round.
    final = ann.weights
    remainder = ann.sparse.shared_parameters().dist(final)

    ann.learner.finishing.request(ann.loop.end())
    while ann.part().codes:
        pass

    assert (len(ann.entries) - published) % FRAGMENTS == 0
    assert ann.sparse.shared_parameters().dist(final) < remainder
    assert torch.equal(ann.weights, final)


@pytest.mark.slow
@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16], ids=str)
def test_the_remainder_follows_updates_as_a_whole_copy_would(
    dtype: torch.dtype, tmp_path: Path, stack: ExitStack
) -> None:
    ann, bob = make_pair(tmp_path, stack, dtype)
    train(ann, bob, rounds=3)
    final = ann.loop.end()
    bob.part()  # Its changes stay queued.
    sparse = ann.sparse
    local = sparse.copy_window(final, 0, len(sparse.base)).values
    progress = local - sparse.shared_parameters()

    ann.learner.finishing.request(final)
    ann.part(count=0)
    bob.part()
    sparse.read_ahead(0, 1)
    bob.round()
    remainder = sparse.local_parameters() - sparse.shared_parameters()
    assert remainder.dist(progress) < 0.02 * progress.norm()


@pytest.mark.slow
def test_a_value_that_is_not_finite_is_never_published(
    tmp_path: Path, stack: ExitStack, capsys: pytest.CaptureFixture[str]
) -> None:
    ann, bob = make_pair(tmp_path, stack)
    train(ann, bob, rounds=2)
    ann.model[0].weight.data.view(-1)[4 * ann.sparse.code.length + 1] = torch.nan
    assert (4 * ann.sparse.code.length + 1) % ann.sparse.probe_stride

    train(ann, bob, rounds=2)

    assert "no longer finite" in capsys.readouterr().err
    assert ann.weights.isfinite().all()
    assert bob.sparse.shared_parameters().abs().max() < 2


@pytest.mark.slow
def test_a_sharded_loop_in_half_precision_does_not_publish_its_rounding_errors(
    tmp_path: Path, stack: ExitStack, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Regression test: the jobs of a sharded model see a gathered copy, which is float32."""
    live = SharedParameters.read
    monkeypatch.setattr(
        SharedParameters,
        "read",
        lambda loop: {name: value.detach().float() for name, value in live(loop).items()},
    )
    ann, bob = make_pair(tmp_path, stack, torch.bfloat16)
    bob.rate = 0.0

    train(ann, bob, rounds=3)

    assert bob.largest_published_change() < 1e-5


@pytest.fixture
def private_member(tmp_path: Path, stack: ExitStack, monkeypatch: pytest.MonkeyPatch) -> Member:
    """A member whose steps count toward a privacy budget."""
    counter = StepCounter(None, SimpleNamespace(history=[]), next_step=(1.0, 0.01))
    monkeypatch.setattr(sparse_loop, "trainer_of", partial(sparse_loop.trainer_of, counter=counter))

    class PrivateMember(Member):
        def step(self) -> None:
            counter.count(noise=2.0, rate=0.001)
            super().step()

    member = PrivateMember(1, tmp_path, stack)
    stack.callback(member.trainer.close)
    return member


def test_each_fragment_of_a_private_loop_reports_the_steps_behind_it(
    private_member: Member,
) -> None:
    for part in private_member.round():
        assert part.codes
        assert part.spent is not None
        assert part.spent.steps == part.steps


def test_a_private_checkpoint_counts_the_steps_that_its_fragments_have_seen(
    private_member: Member, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    ann = private_member
    ann.round()

    def after_next_step(job: Any, at_step: int = 0) -> Any:
        ann.step()
        return job()

    monkeypatch.setattr(ann.loop.jobs, "between_steps", after_next_step)
    before = ann.loop.steps
    ann.ask(WriteCheckpoint(tmp_path / "checkpoint", {}))

    assert ann.loop.steps > before
    saved = CheckpointFile(tmp_path / "checkpoint").state
    assert saved[CHECKPOINT_KEY]
    [path] = tmp_path.rglob(BUDGET_FILE)
    assert Budget(Private(8), path).history.total() == ann.loop.steps
