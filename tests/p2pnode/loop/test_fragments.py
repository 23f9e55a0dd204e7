"""A large model is published in fragments, and a loop never copies all of it for that."""

from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import Tensor

from p2pnode.learning.sparse.live_model import LiveModel
from p2pnode.loop.host.parameters import SharedParameters
from p2pnode.protocols.sparse.sync_interval import FRAGMENTS_MAX
from tests.p2pnode.loop.fragments import SLICES, Member, make_pair, train
from tests.support.sparse_loop import treat_models_as_large


@pytest.fixture(autouse=True)
def every_model_is_large(monkeypatch: pytest.MonkeyPatch) -> None:
    treat_models_as_large(monkeypatch)


def test_fragments_are_spread_over_a_round(tmp_path: Path, stack: ExitStack) -> None:
    ann = Member(1, tmp_path, stack)
    parts = [ann.part() for _ in range(FRAGMENTS_MAX)]
    assert [len(part.codes) // ann.entry_bytes for part in parts] == [2, 2, 2, 2, 3]
    assert [part.steps for part in parts] == [6, 12, 18, 24, 30]


@pytest.mark.long
def test_members_learn_together_and_never_copy_more_than_a_fragment(
    tmp_path: Path, stack: ExitStack, monkeypatch: pytest.MonkeyPatch
) -> None:
    lengths = []
    read = LiveModel.local_parameters

    def recording(model: LiveModel, *arguments: Any) -> Tensor:
        values = read(model, *arguments)
        lengths.append(len(values))
        return values

    monkeypatch.setattr(LiveModel, "local_parameters", recording)
    ann, bob = make_pair(tmp_path, stack)
    untrained = ann.distance(ann.weights)

    train(ann, bob, rounds=30)

    assert max(lengths) <= 3 * ann.sparse.code.length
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
    ann.part(bob, count=count)  # The loop ends in the middle of a round.
    published = len(ann.entries)
    final = ann.weights
    remainder = ann.sparse.shared_parameters().dist(final)

    ann.finish(bob)

    assert (len(ann.entries) - published) % FRAGMENTS_MAX == 0
    assert ann.sparse.shared_parameters().dist(final) < remainder
    assert torch.equal(ann.weights, final)


@pytest.mark.slow
@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16], ids=str)
def test_updates_after_the_end_leave_the_remainder_unchanged(
    dtype: torch.dtype, tmp_path: Path, stack: ExitStack
) -> None:
    ann, bob = make_pair(tmp_path, stack, dtype)
    train(ann, bob, rounds=3)
    progress = ann.sparse.local_progress()
    ann.loop.end()
    bob.round(ann)
    with ann.session.reading():
        remainder = ann.sparse.local_progress()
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
