"""The gain follows the members' agreement, and the weights follow their data and speed."""

from __future__ import annotations

import math
from collections.abc import Sequence

import pytest
import torch
from torch import nn

from p2pnode.protocols.sparse.code import UpdateHeader
from p2pnode.protocols.sparse.model import UNIT, Portion
from p2pnode.protocols.sparse.outer_step import SHARE_MIN, WARMUP_ROUNDS, OuterStep
from p2pnode.protocols.wire.identity import PeerId, log_id
from tests.support.learners import sparse_model_of

STEPS = 30


class Member:
    """One member, whose own progress and whose peers' updates follow a script."""

    def __init__(self, peer_samples: Sequence[int], samples: int = 0):
        self.model = sparse_model_of(nn.Linear(100, 100), log_id(PeerId(bytes(32)), 0))
        self.outer_step = OuterStep(self.model)
        self.samples = samples
        self.peers = {
            PeerId((number + 1).to_bytes(32, "big")): count
            for number, count in enumerate(peer_samples)
        }
        generator = torch.Generator().manual_seed(0)
        self.direction = torch.randn(len(self.model.local), generator=generator) / 1000

    def run(self, rounds: int, *, own: float = 1, theirs: float = 1, speed: float = 1) -> Portion:
        """Move along one direction. The peers make `speed` updates per round."""
        for _ in range(rounds):
            self.model.sums.values += (theirs * self.direction / UNIT).int()
            self.model.local.add_((own + theirs) * self.direction)
            self.model.measure()
            for peer, samples in self.peers.items():
                header = UpdateHeader(samples=samples, steps=STEPS)
                self.outer_step.record_updates(peer, header, speed)
            portion = self.choose(STEPS)
            self.outer_step.begin_round()
        return portion

    def choose(self, steps: int, *, plan: int = 0) -> Portion:
        header = UpdateHeader(samples=self.samples, steps=steps)
        return self.outer_step.choose(header, [*self.peers], 1 + len(self.peers), longest_plan=plan)


def test_a_lone_member_publishes_everything() -> None:
    member = Member([])
    assert member.run(1, theirs=0) == member.choose(0) == Portion(release=1, share=1)


@pytest.mark.parametrize(("members", "limit"), [(2, 2), (4, 4), (16, 8), (100, 20)])
def test_gain_rises_to_its_limit_while_members_agree(members: int, limit: float) -> None:
    member = Member([0] * (members - 1))
    assert members * member.run(1).share < 1.5 + limit / WARMUP_ROUNDS
    portion = member.run(WARMUP_ROUNDS)
    assert members * portion.share == pytest.approx(limit)
    assert portion.release == pytest.approx(0.7 * math.sqrt(8) / limit)


def test_gain_backs_off_when_training_undoes_the_peers_updates() -> None:
    member = Member([0] * 15)
    before = member.run(WARMUP_ROUNDS)
    after = member.run(3, own=-1)
    assert member.outer_step.gain < 1.5
    assert after.share * after.release < before.share * before.release / 2
    assert member.run(WARMUP_ROUNDS).share == pytest.approx(before.share)


def test_disagreeing_members_average_their_progress() -> None:
    assert Member([0] * 3).run(30, theirs=-1) == Portion(release=1, share=1 / 4)


def test_rounds_without_peer_updates_do_not_count_as_disagreement() -> None:
    assert Member([0] * 3).run(WARMUP_ROUNDS, theirs=0).share == pytest.approx(1)


def test_members_are_weighted_by_their_samples() -> None:
    assert Member([60], samples=20_000).run(50).share == pytest.approx(1, abs=0.01)
    assert Member([20_000], samples=60).run(50).share == pytest.approx(0.003, abs=0.0002)
    assert Member([10**10], samples=1).run(5).share == SHARE_MIN


def test_an_unknown_number_of_samples_counts_as_typical() -> None:
    equal = Member([0, 0, 0]).run(50)
    assert Member([500, 0, 500]).run(50) == equal
    assert Member([0, 0, 0], samples=500).run(50) == equal


def test_speed_is_evened_out_only_while_members_disagree() -> None:
    assert Member([0]).run(40, speed=1 / 4).share == pytest.approx(1)
    assert Member([0]).run(40, theirs=-1, speed=1 / 4).share == pytest.approx(1 / 5)
    assert Member([0]).run(40, theirs=-1, speed=4).share == pytest.approx(4 / 5)


def test_the_remainder_is_published_without_gain_as_far_as_members_agree() -> None:
    agreeing = Member([0] * 3)
    agreeing.run(WARMUP_ROUNDS)
    assert agreeing.choose(0) == Portion(release=1, share=1 / 4)
    disagreeing = Member([0] * 3)
    disagreeing.run(20, theirs=-1)
    assert disagreeing.choose(0).share < 1 / 40


def test_a_brief_run_averages_all_progress_including_the_remainder() -> None:
    member = Member([0] * 3)
    member.run(20, theirs=-1)
    assert member.choose(1, plan=20) == member.choose(0, plan=20) == Portion(release=1, share=1 / 4)


@pytest.mark.parametrize(
    ("scale", "weight"), [(2, 2 / 4), (1e30, 4 / 6), (1e-30, 1 / 9), (0, 1 / 3)]
)
def test_a_gradient_scale_changes_a_weight_within_bounds(scale: float, weight: float) -> None:
    member = Member([100, 100], samples=100)
    member.outer_step.gradient_scale = 1.0
    usual, odd = member.peers
    for peer, stated in ((usual, 1.0), (odd, scale)):
        header = UpdateHeader(samples=100, gradient_scale=stated)
        member.outer_step.record_updates(peer, header, 1)
    assert member.outer_step.averaging_weights(100, [usual, odd])[odd] == pytest.approx(weight)


@pytest.mark.parametrize("bias", [0, 1])
def test_fragments_that_hold_a_rounds_own_noise_do_not_count_as_drift(bias: int) -> None:
    member = Member([0, 0])
    model = member.model
    generator = torch.Generator().manual_seed(1)
    parts = torch.arange(len(model.local)).chunk(5)

    def noise() -> torch.Tensor:
        return torch.randn(len(model.local), generator=generator) / 1000

    def publish(part: torch.Tensor) -> None:
        model.sums.values[part] += (model.local_progress()[part] / UNIT).int()
        model.measure()

    votes = []
    for index in list(range(len(parts))) * 10:
        model.add_sum((noise() / UNIT).long(), {})
        model.local.add_(noise() + bias * member.direction)
        model.measure()
        if index:
            with member.outer_step.continuing_update():
                publish(parts[index])
        else:
            member.choose(STEPS)
            publish(parts[index])
            member.outer_step.begin_round()
        votes.append(member.outer_step.has_drift)
    assert any(votes) == bool(bias)
