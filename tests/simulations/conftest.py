"""Applies the invariant checks to all runs in this directory."""

import pytest

from p2pnode.simulations.experiment import runner


@pytest.fixture(scope="module", autouse=True)
def _always_check_invariants(check_invariants: None) -> None:
    pass


@pytest.fixture
def without_workers(monkeypatch: pytest.MonkeyPatch) -> None:
    """Run the command's scenarios in this process, because each worker would import torch."""
    monkeypatch.setattr(runner, "run_all", lambda scenarios, **_: list(map(runner.run, scenarios)))
