"""Timeouts for a silent training process follow from measured silences."""

from typing import Any

import pytest

from p2pnode.ipc.messages import EvaluateModel, RestoreSum, SaveModel, WriteCheckpoint
from p2pnode.ipc.watchdog import MIN_TIMEOUT_S, TIMEOUT_FACTOR, UNMEASURED_TIMEOUT_S, HangDetector
from p2pnode.protocols.api.jobs import Apply, Merge, Request, SaveSum, TrainModel


@pytest.mark.parametrize("kind", [TrainModel, EvaluateModel, Merge, Apply])
def test_timeout_is_a_multiple_of_the_longest_silence(
    kind: type[Request[Any]],
) -> None:
    detector = HangDetector()
    assert detector.timeout_s(kind, first=True) == UNMEASURED_TIMEOUT_S
    detector.record(kind, 0.1, first=True)
    assert detector.timeout_s(kind, first=True) == MIN_TIMEOUT_S
    assert detector.timeout_s(kind, first=False) == MIN_TIMEOUT_S
    detector.record(kind, 3.0, first=False)
    assert detector.timeout_s(kind, first=False) == 3.0 * TIMEOUT_FACTOR


@pytest.mark.parametrize("kind", [WriteCheckpoint, SaveModel, RestoreSum, SaveSum])
def test_disk_requests_keep_a_long_timeout(kind: type[Request[Any]]) -> None:
    detector = HangDetector()
    detector.record(kind, 0.1, first=True)
    assert detector.timeout_s(kind, first=False) == UNMEASURED_TIMEOUT_S
