"""Applies the invariant checks to all faithful runs in this directory."""

from __future__ import annotations

import pytest


@pytest.fixture(scope="module", autouse=True)
def _always_check_invariants(check_invariants: None) -> None:
    pass
