"""Keeps assertions on elapsed time out of the fast tests, which must pass on a busy machine."""

from __future__ import annotations

import pytest

# Runs a test twice. Only the long variant has `timed=True` and may assert on elapsed time.
also_timed = pytest.mark.parametrize(
    "timed", [False, pytest.param(True, marks=pytest.mark.long)], ids=["untimed", "timed"]
)
