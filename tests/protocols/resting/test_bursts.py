"""A node with a steady stream of samples rests once its model has converged."""

import random
from collections.abc import Callable
from dataclasses import replace

import pytest

from p2pnode.protocols.resting.bursts import BurstSchedule, Reading

STEPS_PER_S = 100
SAMPLES = 400


def busy_seconds(
    loss_at: Callable[[int, int], float], *, samples_at: Callable[[int], int] = lambda now: SAMPLES
) -> list[int]:
    """Return the seconds of an hour in which it trains. `loss_at` gets the time and the steps."""
    schedule = BurstSchedule()
    busy: list[int] = []
    for now in range(3600):
        if schedule.wants_samples(now):
            schedule.start()
        steps = STEPS_PER_S * len(busy)
        reading = Reading(loss=loss_at(now, steps), samples=samples_at(now), steps=steps)
        schedule.record(reading, now)
        if schedule.is_training:
            busy.append(now)
    return busy


def learning_curve(steps: int) -> float:
    return 0.05 + 2.25 * 0.998**steps


def test_converged_model_trains_now_and_then() -> None:
    noise = random.Random(0)
    busy = busy_seconds(lambda now, steps: learning_curve(steps) * noise.uniform(0.8, 1.2))
    assert busy[:25] == list(range(25))
    assert 0.02 < sum(now >= 600 for now in busy) / 3000 < 0.07


def test_model_that_has_converged_before_the_start_rests_too() -> None:
    noise = random.Random(0)
    assert len(busy_seconds(lambda now, steps: 0.05 * noise.uniform(0.8, 1.2))) < 0.07 * 3600


@pytest.mark.parametrize("start", range(1000, 1050, 10))
def test_new_class_ends_a_rest(start: int) -> None:
    busy = busy_seconds(lambda now, steps: learning_curve(steps) + 0.1 * (now >= start))
    assert start + 2 in busy


@pytest.mark.parametrize("start", range(1000, 1050, 10))
def test_much_more_data_ends_a_rest(start: int) -> None:
    busy = busy_seconds(
        lambda now, steps: learning_curve(steps),
        samples_at=lambda now: SAMPLES * (2 if now >= start else 1),
    )
    assert start + 2 in busy


def test_rests_after_a_burst_that_only_returns_to_the_last_loss() -> None:
    schedule = BurstSchedule()
    for start, losses in ((0, (2.0, 0.5, 0.5)), (2000, (1.0, 0.5, 0.5))):
        assert schedule.is_training or schedule.wants_samples(start)
        schedule.start()
        for now, loss in zip((start, start + 500, start + 1000), losses, strict=True):
            schedule.record(Reading(loss=loss, samples=SAMPLES, steps=now), now)
    assert not schedule.is_training
    assert not schedule.wants_samples(4000)


def rested_schedule(*, pause_s: float = 0.0) -> BurstSchedule:
    """Its burst has taken ten seconds, besides the pause."""
    schedule = BurstSchedule()
    schedule.start()
    schedule.record(Reading(loss=0.1, samples=SAMPLES, steps=0), 0)
    schedule.record(Reading(loss=0.1, samples=SAMPLES, steps=1000), 10 + pause_s)
    assert not schedule.is_training
    return schedule


def test_a_pause_during_a_burst_does_not_lengthen_the_rest_by_days() -> None:
    night_s = 16 * 3600
    assert rested_schedule(pause_s=night_s).wants_samples(night_s + 2 * 3600)


@pytest.mark.parametrize(("loss", "is_news"), [(0.19, False), (3.0, True)])
def test_a_far_higher_loss_is_news_even_after_steps_for_a_peer(loss: float, is_news: bool) -> None:
    schedule = rested_schedule()
    schedule.record(Reading(loss=loss, samples=SAMPLES, steps=1030), 11)
    assert schedule.wants_samples(11) is is_news


@pytest.mark.parametrize(
    ("members", "added", "goes_on"), [(1, SAMPLES, True), (50, 0, True), (50, SAMPLES, False)]
)
def test_a_fall_that_new_samples_explain_does_not_prolong_a_fleets_burst(
    members: int, added: int, goes_on: bool
) -> None:
    """The fall is about one and a half standard errors."""
    schedule = BurstSchedule()
    start = Reading(loss=0.25, samples=SAMPLES, steps=0, stored=SAMPLES, members=members)
    schedule.record(start, 0)
    schedule.record(replace(start, loss=0.22, steps=1000, added=added), 10)
    assert schedule.is_training is goes_on


@pytest.mark.parametrize(
    ("members", "loss", "is_news"), [(1, 0.14, True), (50, 0.14, False), (50, 0.17, True)]
)
def test_news_must_be_clearer_in_a_larger_fleet(members: int, loss: float, is_news: bool) -> None:
    schedule = rested_schedule()
    schedule.record(Reading(loss=loss, samples=SAMPLES, steps=1000, members=members), 11)
    assert schedule.has_news is is_news


def test_training_for_a_peer_lengthens_the_rest_as_a_burst_does() -> None:
    """Otherwise a fleet would rest for its shortest burst, and train for its longest."""
    schedule = rested_schedule()
    schedule.record(Reading(loss=0.1, samples=SAMPLES, steps=4000), 40)
    assert not schedule.wants_samples(800)
    assert schedule.wants_samples(820)
