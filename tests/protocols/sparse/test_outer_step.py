"""Shares follow the members' data and speed, and drift is told from an optimizer's momentum."""

from collections.abc import Sequence
from dataclasses import asdict

import pytest
import torch
from torch import nn
from torch.testing import assert_close

from p2pnode.protocols.api.jobs import Aggregated, Terms
from p2pnode.protocols.sparse.code import UpdateHeader
from p2pnode.protocols.sparse.from_headers import HeaderView
from p2pnode.protocols.sparse.from_totals import TotalsView
from p2pnode.protocols.sparse.model import UNIT, Lead, Portion, SparseModel
from p2pnode.protocols.sparse.outer_step import OuterStep
from p2pnode.protocols.sparse.summary import SHARE_MIN
from p2pnode.protocols.wire.identity import PeerId, log_id
from tests.support.learners import sparse_model_of

STEPS = 30


def peers_move(model: SparseModel, changes: torch.Tensor) -> None:
    """Move the shared model as the peers' entries would, but without their compression."""
    model.sums.values += (changes / UNIT).int()
    model._add_to_local(0, changes)
    model._record_move(0, changes)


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
        self.swarm = HeaderView(self.model)
        self.swarm.begin_round(Terms(0, 1, 1 + len(self.peers), peers=tuple(self.peers)), 0)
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
                self.swarm.record_updates(peer, header, speed, steps=0)
            portion = self.choose(STEPS)
            self.outer_step.begin_round()
        return portion

    def choose(self, steps: int, *, plan: int = 0) -> Portion:
        header = UpdateHeader(samples=self.samples, steps=steps)
        return self.outer_step.choose(header, self.swarm.summarize(header), longest_plan=plan)


def test_a_lone_member_publishes_everything() -> None:
    member = Member([])
    assert member.run(1, theirs=0) == member.choose(0) == Portion(release=1, share=1)


@pytest.mark.parametrize(("steps", "release"), [(1, 0.25), (2, 0.5), (4, 1), (STEPS, 1)])
def test_very_short_rounds_release_less(steps: int, release: float) -> None:
    portion = Member([0] * 3).choose(steps)
    assert (portion.release, portion.share) == (release, 1 / 4)


def test_momentum_ends_while_training_undoes_the_peers_updates() -> None:
    member = Member([0] * 3)
    member.model.probed_moves = lambda: member.direction  # It publishes nothing that would be kept.
    assert member.run(10).lead.factor == pytest.approx(0.75, abs=0.05)
    assert member.run(20, own=-1).lead.factor == 0


def test_an_update_moves_the_local_model_ahead() -> None:
    model = Member([]).model
    portion = Portion(lead=Lead(factor=0.5, decay=0.25))
    model.publish(model.code.slices, UpdateHeader(), portion)
    peers_move(model, torch.full_like(model.base, 1 / 16))
    model.publish(model.code.slices, UpdateHeader(), portion)
    assert_close(model.local_progress(), torch.full_like(model.base, 0.5 / 16))
    model.publish(model.code.slices, UpdateHeader(is_empty=True), portion)
    assert_close(model.local_progress(), torch.full_like(model.base, (0.5 + 0.5 * 0.25) / 16))


def test_members_are_weighted_by_their_samples() -> None:
    assert Member([60], samples=20_000).run(50).share == pytest.approx(1, abs=0.01)
    assert Member([20_000], samples=60).run(50).share == pytest.approx(0.003, abs=0.0002)
    assert Member([10**10], samples=1).run(5).share == SHARE_MIN


def test_an_unknown_number_of_samples_counts_as_typical() -> None:
    equal = Member([0, 0, 0]).run(50)
    assert Member([500, 0, 500]).run(50) == equal
    assert Member([0, 0, 0], samples=500).run(50) == equal


@pytest.mark.parametrize(("speed", "share"), [(1 / 4, 1 / 5), (4, 4 / 5)])
def test_speed_is_evened_out_only_with_drift(speed: float, share: float) -> None:
    assert Member([0]).run(40, speed=speed).share == 1 / 2
    assert Member([0]).run(40, theirs=-1, speed=speed).share == pytest.approx(share)


def test_a_brief_run_averages_all_progress_including_the_remainder() -> None:
    member = Member([0] * 3)
    member.run(20, theirs=-1)
    assert member.choose(1, plan=20) == member.choose(0, plan=20) == Portion(release=1, share=1 / 4)


@pytest.mark.parametrize(
    ("scale", "weight"), [(2, 2 / 4), (1e30, 4 / 6), (1e-30, 1 / 9), (0, 1 / 3)]
)
def test_a_gradient_scale_changes_a_weight_within_bounds(scale: float, weight: float) -> None:
    member = Member([128, 128])
    usual, odd = member.peers
    for peer, stated in ((usual, 1.0), (odd, scale)):
        header = UpdateHeader(samples=128, gradient_scale=stated)
        member.swarm.record_updates(peer, header, 1, steps=0)
    own = UpdateHeader(samples=128, gradient_scale=1.0)
    assert member.swarm.peer_weights(own)[odd] == pytest.approx(weight)


@pytest.mark.parametrize("members", [3, 40, 1000])
def test_totals_of_equal_peers_give_the_same_summary_as_their_headers(members: int) -> None:
    member = Member([100] * (members - 1))
    pooled = TotalsView(0)
    own = UpdateHeader(samples=300, steps=5, gradient_scale=3.0)
    for poll in range(1, 4):
        for peer in member.peers:
            header = UpdateHeader(samples=100, steps=10, gradient_scale=2.0)
            member.swarm.record_updates(peer, header, 1, steps=0)
        samples = 100 * len(member.peers) + own.samples
        totals = Aggregated(poll=poll, members=members, samples=samples, steps=10, gradient_scale=2)
        pooled.begin_round(Terms(0, 1, aggregated=totals), 5 * poll)
        assert_close(asdict(pooled.summarize(own)), asdict(member.swarm.summarize(own)))


@pytest.mark.parametrize("bias", [0, 1])
def test_an_optimizers_momentum_does_not_count_as_drift(bias: int) -> None:
    member = Member([0, 0])
    model = member.model
    generator = torch.Generator().manual_seed(1)
    velocities = torch.zeros(2, len(model.local))  # Its own, and its peers'.
    votes = []
    for _ in range(100):
        velocities.lerp_(torch.randn(velocities.shape, generator=generator) / 200, 0.1)
        peers_move(model, velocities[1])
        model.local.add_(velocities[0] + bias * member.direction)
        model.measure()
        member.choose(1)
        model.sums.values += (model.local_progress() / UNIT).int()
        model.measure()
        member.outer_step.begin_round()
        votes.append(member.outer_step.has_drift)
    assert any(votes) == bool(bias)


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
        peers_move(model, noise())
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
