"""A loop publishes what its optimizer has learned, and no other change of its weights."""

from __future__ import annotations

import copy
import math
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest
import torch

from p2pnode.learning.handoff import FINAL_JUMP_NOT_PUBLISHED, JUMP_DISCARDED
from p2pnode.protocols.api.jobs import Apply
from tests.support.sparse_loop import TableLoop

MakeLoop = Callable[..., TableLoop]
Captured = pytest.CaptureFixture[str]


@pytest.fixture
def make_loop(tmp_path: Path) -> Iterator[MakeLoop]:
    with ExitStack() as stack:
        yield lambda author, **options: TableLoop(author, tmp_path, stack, **options)


def train_and_go_back(ours: TableLoop, peer: TableLoop) -> None:
    checkpoint = copy.deepcopy(ours.model.state_dict())
    ours.train_with(peer, rounds=20)
    ours.model.load_state_dict(checkpoint)


@pytest.mark.slow
@pytest.mark.parametrize("cause", ["checkpoint", "new layer"])
def test_a_jump_is_replaced_by_the_swarms_model(
    cause: str, make_loop: MakeLoop, capsys: Captured
) -> None:
    ours = make_loop(1).restore()
    peer = make_loop(2).restore()
    if cause == "checkpoint":
        train_and_go_back(ours, peer)
    else:
        ours.train_with(peer, rounds=20)
        ours.model[2].reset_parameters()
    assert ours.accuracy() < 0.6
    assert ours.round(peer).loss < 0.5, "the loss after the jump is not reported"
    assert ours.accuracy() > 0.85
    ours.train_with(peer, rounds=3)
    assert peer.shared_accuracy() > 0.85
    assert capsys.readouterr().err.count(JUMP_DISCARDED) == 1


def test_a_checkpoint_that_is_loaded_before_the_first_round_is_a_jump(
    make_loop: MakeLoop, capsys: Captured
) -> None:
    peer = make_loop(2).restore()
    for _ in range(20):
        peer.round()
    ours = make_loop(1)
    checkpoint = copy.deepcopy(ours.model.state_dict())
    ours.restore(*peer.entries)
    ours.model.load_state_dict(checkpoint)
    ours.round(peer)
    assert ours.accuracy() > 0.85
    assert JUMP_DISCARDED in capsys.readouterr().err


def test_a_loop_without_peers_keeps_what_it_has_loaded(
    make_loop: MakeLoop, capsys: Captured
) -> None:
    ours = make_loop(1).restore()
    for _ in range(20):
        ours.round()
    ours.model[2].reset_parameters()
    ours.round()
    assert ours.accuracy() < 0.7
    assert not capsys.readouterr().err


@pytest.mark.slow
def test_a_jump_before_the_end_is_neither_published_nor_undone(
    make_loop: MakeLoop, capsys: Captured
) -> None:
    ours = make_loop(1).restore()
    peer = make_loop(2).restore()
    train_and_go_back(ours, peer)
    loaded = ours.loop.parameters.copy()
    before = peer.session.shared_weights()
    ours.finish(peer)
    torch.testing.assert_close(dict(ours.model.state_dict()), dict(loaded), rtol=0, atol=0)
    torch.testing.assert_close(peer.unfiltered_weights(), before, rtol=0, atol=0.1)
    assert capsys.readouterr().err.count(FINAL_JUMP_NOT_PUBLISHED) == 1


@pytest.mark.slow
@pytest.mark.parametrize(
    ("rate", "discarded_rounds"),
    [
        pytest.param(lambda step: 0.003 * min(1, step / 300), 0, id="warm-up"),
        pytest.param(lambda step: 0.3, 0, id="high from the start"),
        pytest.param(lambda step: 0.003 if step < 200 else 0.3, 1, id="raised"),
        pytest.param(lambda step: 0.03 * math.exp(-(step % 200) / 10), 1, id="warm restarts"),
    ],
)
def test_a_schedule_costs_at_most_one_round(
    rate: Callable[[int], float], discarded_rounds: int, make_loop: MakeLoop, capsys: Captured
) -> None:
    ours = make_loop(1, rate=rate).restore()
    peer = make_loop(2, rate=rate).restore()
    peer.round(ours)
    while ours.loop.steps < 700:
        ours.round()
    assert capsys.readouterr().err.count(JUMP_DISCARDED) == discarded_rounds


@pytest.mark.slow
@pytest.mark.parametrize("rounds", [30, 60])
@pytest.mark.parametrize("loads_checkpoint", [False, True])
def test_the_recovery_from_a_peers_backlog_is_no_jump_and_hides_none(
    rounds: int, loads_checkpoint: bool, make_loop: MakeLoop, capsys: Captured
) -> None:
    """Regression test: the loop's steps were tiny until the backlog raised its loss."""
    ours = make_loop(1, classes=(0, 1), momentum=0.9, rate=lambda step: 0.05).restore()
    peer = make_loop(2, classes=(2, 3), momentum=0.9, rate=lambda step: 0.05).restore()
    checkpoint = copy.deepcopy(ours.model.state_dict())
    peer.round(ours)
    for _ in range(rounds):
        ours.round(peer)
        peer.round()
    ours.ask(Apply(tuple(peer.entries[1:])))
    if loads_checkpoint:
        ours.model.load_state_dict(checkpoint)
    ours.train_with(peer, rounds=10)
    assert capsys.readouterr().err.count(JUMP_DISCARDED) == loads_checkpoint


@pytest.mark.slow
def test_long_round_is_not_a_jump(make_loop: MakeLoop, capsys: Captured) -> None:
    ours = make_loop(1).restore()
    ours.train_with(make_loop(2).restore(), rounds=4)
    for _ in range(500):
        ours.step()
    ours.round()
    assert not capsys.readouterr().err
