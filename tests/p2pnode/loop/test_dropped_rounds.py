"""An author drops a round whose stride is suddenly far too long, and no other round."""

import math
from collections.abc import Callable
from contextlib import ExitStack
from functools import partial
from pathlib import Path

import pytest
import torch

from p2pnode.ipc.messages import WriteCheckpoint
from p2pnode.protocols.api.jobs import Apply, Strides
from p2pnode.protocols.sparse.code import UpdateHeader
from p2pnode.protocols.sparse.model import Portion
from p2pnode.protocols.sparse.stride import FIRST_ROUNDS, PERSISTENT_DROPS, STRIDE_FACTOR
from p2pnode.protocols.sparse.sync_interval import FRAGMENTS_MAX, ROUND_STEPS
from p2pnode.protocols.wire.entries import EntryRange
from p2pnode.protocols.wire.identity import author_of
from tests.p2pnode.loop import fragments as large
from tests.support import hosts
from tests.support.sparse_loop import Loop, TableLoop, treat_models_as_large

pytestmark = pytest.mark.slow

RATE = 0.003
ROUNDS = 2 * FIRST_ROUNDS

MakeLoop = Callable[..., TableLoop]


@pytest.fixture
def make_loop(tmp_path: Path, stack: ExitStack) -> MakeLoop:
    return lambda author, **options: TableLoop(author, tmp_path, stack, **options)


def strides(loop: Loop) -> Strides:
    return loop.learner.rounds.limit.strides


def is_empty(entries: EntryRange) -> bool:
    return UpdateHeader.unpack(entries.codes).is_empty


def connect(ours: TableLoop, peer: TableLoop) -> tuple[TableLoop, TableLoop]:
    ours.peers = (author_of(peer.log),)
    peer.peers = (author_of(ours.log),)
    return ours.restore(), peer.restore()


def load_initial_weights(loop: Loop) -> None:
    sparse = loop.learner.model
    loop.model.load_state_dict(sparse.split(sparse.base))


def initialize_again(loop: Loop) -> None:
    for layer in (loop.model[0], loop.model[2]):
        torch.manual_seed(1)
        layer.reset_parameters()


def replace_last_layer(loop: Loop) -> None:
    loop.model[2].reset_parameters()


@pytest.fixture
def pair(make_loop: MakeLoop) -> tuple[TableLoop, TableLoop]:
    """Two loops that have learned their task together."""
    ours, peer = connect(make_loop(1), make_loop(2))
    ours.train_with(peer, rounds=ROUNDS)
    return ours, peer


# Weights that no optimizer has produced


@pytest.mark.parametrize("steps", [0, 24])
@pytest.mark.parametrize("mistake", [load_initial_weights, initialize_again, replace_last_layer])
def test_other_weights_are_replaced_by_the_shared_model(
    mistake: Callable[[Loop], None], steps: int, pair: tuple[TableLoop, TableLoop]
) -> None:
    ours, peer = pair
    first_step = ours.loop.steps
    before = peer.learner.model.shared_parameters()
    for _ in range(steps):
        ours.step()
    mistake(ours)
    assert ours.accuracy() < 0.6

    result = ours.round(peer)

    assert result.strides == strides(ours)
    assert strides(ours).dropped_steps == ours.loop.steps - first_step
    assert is_empty(ours.entries[-1])
    assert torch.equal(peer.learner.model.shared_parameters(), before)
    assert ours.accuracy() > 0.85
    ours.train_with(peer, rounds=3)
    assert peer.shared_accuracy() > 0.85
    assert (strides(ours).dropped_rounds, strides(peer).dropped_rounds) == (1, 0)


@pytest.mark.long
@pytest.mark.parametrize("is_final", [False, True], ids=["training", "ending"])
@pytest.mark.parametrize(
    "parts",
    [
        pytest.param(count, marks=() if count == 2 else pytest.mark.quality)
        for count in range(FRAGMENTS_MAX)
    ],
)
def test_no_fragment_of_a_large_model_carries_other_weights(
    parts: int, is_final: bool, tmp_path: Path, stack: ExitStack, monkeypatch: pytest.MonkeyPatch
) -> None:
    treat_models_as_large(monkeypatch)
    ann, bob = large.make_pair(tmp_path, stack)
    large.train(ann, bob, rounds=25)
    reached = ann.distance(bob.sparse.shared_parameters())
    for _ in range(parts):
        ann.part(bob)
    reached_locally = ann.distance(ann.weights)

    # This task is learned so fast that the initial weights are only five peak strides away.
    other = 2 * ann.sparse.base - ann.sparse.shared_parameters()
    ann.model.load_state_dict(ann.sparse.split(other))
    if is_final:
        ann.finish(bob)
    else:
        large.train(ann, bob, rounds=1)
        assert ann.distance(ann.weights) < 1.2 * reached_locally

    assert ann.distance(bob.sparse.shared_parameters()) < 1.2 * reached
    assert strides(ann).dropped_rounds == 1


def test_a_checkpoint_that_is_loaded_before_the_first_round_is_dropped(make_loop: MakeLoop) -> None:
    peer = make_loop(2).restore()
    for _ in range(ROUNDS):
        peer.round()
    ours = make_loop(1).restore(*peer.entries)
    ours.peers = (author_of(peer.log),)
    load_initial_weights(ours)
    ours.round(peer)
    assert ours.accuracy() > 0.85
    assert strides(ours).dropped_rounds == 1


def test_a_loop_without_peers_keeps_what_it_has_loaded(make_loop: MakeLoop) -> None:
    ours = make_loop(1).restore()
    for _ in range(ROUNDS):
        ours.round()
    for _ in range(ROUND_STEPS - 1):
        ours.step()
    initialize_again(ours)
    ours.round()
    assert ours.accuracy() < 0.7
    assert not strides(ours).dropped_rounds


@pytest.mark.parametrize("steps", [0, 24])
def test_weights_that_are_loaded_before_the_end_are_neither_published_nor_undone(
    steps: int, pair: tuple[TableLoop, TableLoop]
) -> None:
    ours, peer = pair
    for _ in range(steps):
        ours.step()
    load_initial_weights(ours)
    loaded = ours.loop.parameters.copy()
    before = peer.learner.model.shared_parameters()
    ours.finish(peer)
    torch.testing.assert_close(dict(ours.model.state_dict()), dict(loaded), rtol=0, atol=0)
    assert torch.equal(peer.learner.model.shared_parameters(), before)
    assert strides(ours).dropped_rounds == 1


# Honest rounds


@pytest.mark.parametrize(
    "rate",
    [
        pytest.param(lambda step: RATE * min(1, step / 300), id="warm-up"),
        pytest.param(lambda step: RATE * max(0.001, step // 400 / 2), id="warm-up by epochs"),
        pytest.param(lambda step: 0.3, id="high from the start"),
        pytest.param(lambda step: 0.03 * math.exp(-(step % 200) / 10), id="warm restarts"),
    ],
)
def test_a_schedule_drops_nothing(rate: Callable[[int], float], make_loop: MakeLoop) -> None:
    ours, peer = connect(make_loop(1, rate=rate), make_loop(2, rate=rate))
    peer.round(ours)
    while ours.loop.steps < 900:
        ours.round()
    assert not strides(ours).dropped_rounds


def test_a_rate_that_all_members_raise_costs_at_most_one_round(make_loop: MakeLoop) -> None:
    def rate(step: int) -> float:
        return RATE if step < 400 else 0.3

    ours, peer = connect(make_loop(1, rate=rate), make_loop(2, rate=rate))
    while ours.loop.steps < 700:
        ours.train_with(peer, rounds=1)
    assert strides(ours).dropped_rounds + strides(peer).dropped_rounds == 1


@pytest.mark.parametrize("rounds", [30, 60])
def test_the_recovery_from_a_peers_backlog_is_not_dropped(rounds: int, make_loop: MakeLoop) -> None:
    """Regression test: the loop's steps were tiny until the backlog raised its loss."""
    ours, peer = connect(
        make_loop(1, classes=(0, 1), momentum=0.9, rate=lambda step: 0.05),
        make_loop(2, classes=(2, 3), momentum=0.9, rate=lambda step: 0.05),
    )
    peer.round(ours)
    for _ in range(rounds):
        ours.round(peer)
        peer.round()
    ours.ask(Apply(tuple(peer.entries[1:])))
    ours.train_with(peer, rounds=10)
    assert not strides(ours).dropped_rounds


def test_a_round_of_many_steps_is_not_dropped(pair: tuple[TableLoop, TableLoop]) -> None:
    ours, _ = pair
    for _ in range(500):
        ours.step()
    ours.round()
    assert not strides(ours).dropped_rounds


def test_the_remainder_of_an_honest_loop_is_published(pair: tuple[TableLoop, TableLoop]) -> None:
    ours, peer = pair
    published = len(ours.entries)
    ours.step()
    ours.finish(peer)
    assert len(ours.entries) > published
    assert not strides(ours).dropped_rounds


# Lasting faults


def test_a_repaired_member_contributes_again(pair: tuple[TableLoop, TableLoop]) -> None:
    ours, peer = pair
    ours.rate = lambda step: 300 * RATE
    ours.train_with(peer, rounds=PERSISTENT_DROPS)
    assert strides(ours).consecutive_drops == PERSISTENT_DROPS
    assert peer.shared_accuracy() > 0.85

    ours.rate = lambda step: RATE
    before = peer.learner.model.shared_parameters()
    ours.round(peer)
    assert (strides(ours).dropped_rounds, strides(ours).consecutive_drops) == (PERSISTENT_DROPS, 0)
    assert not torch.equal(peer.learner.model.shared_parameters(), before)
    assert peer.shared_accuracy() > 0.85


def test_peers_give_an_empty_update_no_weight(pair: tuple[TableLoop, TableLoop]) -> None:
    ours, peer = pair
    shares = []
    publish = peer.learner.model.publish

    def recording(count: int, header: UpdateHeader, portion: Portion) -> EntryRange:
        shares.append(portion.share)
        return publish(count, header, portion)

    peer.learner.model.publish = recording
    for factor in (1, 300, 1):
        ours.rate = lambda step, factor=factor: factor * RATE
        ours.train_with(peer, rounds=1)
    assert shares == pytest.approx([0.5, 1.0, 0.5], abs=0.1)


@pytest.mark.parametrize("host", ["task", "loop"])
def test_each_host_drops_a_round_and_keeps_the_counts_over_a_restart(
    host: str, tmp_path: Path, stack: ExitStack
) -> None:
    join = partial(hosts.Member, host=host, directory=tmp_path, stack=stack)
    ann = join(1)
    bob = join(2)
    for _ in range(FIRST_ROUNDS + 1):
        usual = ann.round(bob, links=1)
        bob.round(ann, links=1)
    before = bob.exported()

    ann.model.padding.data.zero_()
    result = ann.round(bob, links=1)

    lost = (1, result.steps - usual.steps)
    assert (result.strides.dropped_rounds, result.strides.dropped_steps) == lost
    assert result.strides.latest > STRIDE_FACTOR * usual.strides.latest
    torch.testing.assert_close(bob.exported(), before, rtol=0, atol=0)
    torch.testing.assert_close(ann.local(), before)

    ann.ask(WriteCheckpoint(tmp_path / "checkpoint", {}))
    again = join(1, resume=tmp_path / "checkpoint")
    again.restore(ann, bob)
    again.published = ann.published
    resumed = again.round(bob, links=1).strides
    assert (resumed.dropped_rounds, resumed.dropped_steps) == lost
    assert not resumed.consecutive_drops
    assert not is_empty(again.entries[-1])
