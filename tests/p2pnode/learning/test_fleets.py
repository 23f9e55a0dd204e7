"""Devices train together, rest together, and keep a good model."""

import pytest

from tests.support.fleet import Fleet, Sensor

pytestmark = pytest.mark.long

CONVERGE_S = 40
FEW_CLASSES = range(3)


def meet(*sensors: Sensor) -> tuple[Fleet, list[float]]:
    """Start the last device once the others rest. Also return their accuracies before that."""
    fleet = Fleet(sensors, seed=2)
    first = range(len(sensors) - 1)
    fleet.start(*first)
    fleet.watch(CONVERGE_S)
    before = fleet.accuracies(first)
    fleet.start(len(first))
    return fleet, before


def test_idle_devices_train_with_a_newcomer_and_then_all_rest() -> None:
    quiet = Sensor(has_stream=False)
    fleet, before = meet(quiet, quiet, Sensor(classes=FEW_CLASSES, has_stream=False))
    assert min(fleet.watch(4)) > 0
    fleet.watch(CONVERGE_S)
    assert fleet.watch(60) == [0, 0, 0]
    assert min(fleet.accuracies(range(3))) > min(before) - 0.03


def test_devices_with_steady_streams_rest_most_of_the_time() -> None:
    fleet, _ = meet(Sensor(), Sensor(), Sensor(classes=FEW_CLASSES))
    fleet.watch(CONVERGE_S)
    assert 0 < max(fleet.watch(300)) <= 0.1


def test_a_lone_device_learns_the_classes_of_a_newcomer() -> None:
    fleet, [before] = meet(Sensor(classes=range(5)), Sensor(classes=range(5, 10)))
    fleet.watch(2 * CONVERGE_S)
    assert before < 0.5 < 0.7 < min(fleet.accuracies(range(2)))
    assert not fleet[0].status.keeps_model


def test_a_device_keeps_its_model_while_a_peer_has_wrong_labels() -> None:
    fleet, [before] = meet(Sensor(), Sensor(has_wrong_labels=True))
    for _ in range(20):
        fleet.watch(4)
        assert fleet.accuracies([0])[0] > before - 0.05
    assert fleet[0].status.keeps_model


def test_a_tireless_peer_keeps_nobody_awake_for_long() -> None:
    fleet, [before] = meet(Sensor(has_stream=False), Sensor(classes=FEW_CLASSES, is_tireless=True))
    assert fleet.watch(20)[0] == 1
    fleet.run_until(lambda: fleet.watch(10)[0] == 0)
    assert fleet.watch(40) == [0, 1]
    assert fleet.accuracies([0])[0] > before - 0.08


def test_devices_wake_with_the_control_variates_that_they_had() -> None:
    """New variates begin at different times, so they don't cancel, and damage the model."""
    fleet = Fleet([Sensor(classes=range(first, first + 4)) for first in (0, 3, 6)], seed=2)
    fleet.start(0, 1, 2)
    fleet.run_until(lambda: fleet.watch(10) == [0, 0, 0], 1000)
    corrections = [device.model.learner.vote.correction for device in fleet.running]
    assert None not in corrections
    fleet.run_until(lambda: min(fleet.watch(4)) == 1, 5000)
    assert [device.model.learner.vote.correction for device in fleet.running] == corrections
