"""Scripts survive the fuzzer's faults, and it notices members that end with different models."""

import pytest

from tests.fuzzer.scripts import ScriptedRun

pytestmark = pytest.mark.long


@pytest.mark.parametrize("seed", [1, 2, 3])
def test_scripts_end_with_one_model(seed: int) -> None:
    run = ScriptedRun(seed)
    run.run()
    assert not run.failures


def test_finds_members_that_keep_their_local_weights(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("p2pnode.loop.outcome.Outcome.is_shared", False)
    run = ScriptedRun(1)
    run.run()
    assert any(failure.startswith("S12") for failure in run.failures)
