"""The outer momentum counts time in steps, so the length of a round doesn't change it."""

import pytest

from p2pnode.protocols.sparse.momentum import FADE_STEPS, WARMUP_STEPS, OuterMomentum

STEADY = {"distance": 100.0, "moves_norm": 1.0}  # Its own steps set no limit.


def run(momentum: OuterMomentum, steps: int, *, round_steps: int, cosine: float = 0.5) -> None:
    for _ in range(steps // round_steps):
        momentum.record_agreement(cosine, round_steps)
        momentum.lead(steps=round_steps, swarm_steps=round_steps, effective_members=4, **STEADY)


@pytest.mark.parametrize("round_steps", [1, 5, 10])
def test_warms_up_and_fades_in_as_many_steps_whatever_the_rounds(round_steps: int) -> None:
    momentum = OuterMomentum()
    run(momentum, WARMUP_STEPS // 2, round_steps=round_steps)
    assert momentum.gain == pytest.approx(1.6)
    run(momentum, WARMUP_STEPS, round_steps=round_steps)
    assert momentum.gain == pytest.approx(4)
    run(momentum, FADE_STEPS // 2, round_steps=round_steps, cosine=-0.5)
    assert momentum.gain == pytest.approx(2)
    run(momentum, FADE_STEPS, round_steps=round_steps, cosine=-0.5)
    assert momentum.gain == 1
    run(momentum, FADE_STEPS, round_steps=round_steps)
    assert momentum.gain == pytest.approx(4)


@pytest.mark.parametrize(("members", "gain"), [(2, 2), (100, 4), (1.02, 1.02)])
def test_the_gain_is_at_most_the_effective_number_of_members(members: float, gain: float) -> None:
    momentum = OuterMomentum()
    momentum.lead(steps=30, swarm_steps=WARMUP_STEPS, effective_members=members, **STEADY)
    assert momentum.gain == pytest.approx(gain, abs=0.01)


@pytest.mark.parametrize("swarm_steps", [1, 30, 3000])
def test_leads_by_its_own_steps_however_far_the_swarm_has_moved(swarm_steps: int) -> None:
    """A stalled or slow member must not repeat all that it has missed."""
    momentum = OuterMomentum()
    moves = 0.0  # The swarm moves by 1 per step.
    for _ in range(WARMUP_STEPS):
        moves += swarm_steps
        lead = momentum.lead(steps=8, swarm_steps=swarm_steps, effective_members=4, **STEADY)
        distance = lead.factor * moves
        moves *= lead.decay
    assert distance == pytest.approx(0.75 * 8)


@pytest.mark.parametrize(("distance", "longest"), [(0.0, 0.0), (1.0, 3.0), (1000.0, 75.0)])
def test_only_multiplies_the_members_own_steps(distance: float, longest: float) -> None:
    lead = OuterMomentum().lead(
        steps=WARMUP_STEPS,
        swarm_steps=WARMUP_STEPS,
        effective_members=4,
        distance=distance,
        moves_norm=100,
    )
    assert 100 * lead.factor == pytest.approx(longest)
