"""How long a parent waits for a sign of life: what was measured decides, and computing that stands
still is a hang.
"""

from __future__ import annotations

from typing import Any

import pytest

from p2pnode.training.messages import (
    Apply,
    Compact,
    EvaluateModel,
    Merge,
    Request,
    RestoreSum,
    SaveModel,
    Train,
    WriteCheckpoint,
)
from p2pnode.training.watchdog import FIRST_S, PATIENCE_FACTOR, PATIENCE_S_MIN, HangDetector


@pytest.mark.parametrize("kind", [Train, EvaluateModel, Merge, Apply])
def test_computing_that_is_known_is_waited_for_as_long_as_it_ever_took_times_a_factor(
    kind: type[Request[Any]],
) -> None:
    detector = HangDetector()
    assert detector.seconds(kind, first=True) == FIRST_S
    detector.note(kind, 0.1, first=True)
    assert detector.seconds(kind, first=True) == PATIENCE_S_MIN
    assert detector.seconds(kind, first=False) == PATIENCE_S_MIN
    detector.note(kind, 3.0, first=False)
    assert detector.seconds(kind, first=False) == 3.0 * PATIENCE_FACTOR


@pytest.mark.parametrize("kind", [WriteCheckpoint, SaveModel, RestoreSum, Compact])
def test_a_disk_may_be_slow_for_long(kind: type[Request[Any]]) -> None:
    detector = HangDetector()
    detector.note(kind, 0.1, first=True)
    assert detector.seconds(kind, first=False) == FIRST_S
