"""Applies the invariant checks to the faithful runs of `run`, `simulate` and the command."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from p2pnode.simulations import simulation
from tests.fuzzer.checked import CheckedSimulation


@pytest.fixture(scope="module", autouse=True)
def _check_invariants() -> Iterator[None]:
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(simulation, "Simulation", CheckedSimulation)
        yield
