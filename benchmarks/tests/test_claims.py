"""When a paper's claim counts as reproduced."""

import pytest

from benchmarks.claims import claim_holds


@pytest.mark.parametrize(
    ("close", "worse", "holds"), [(0.83, 0.78, True), (0.85, 0.78, False), (0.83, 0.795, False)]
)
def test_a_claim_needs_both_margins(close: float, worse: float, holds: bool) -> None:
    means = {"one byte": 0.8, "float32": close, "one node": worse}
    run = {arm: {"accuracy": [10, 100 * mean]} for arm, mean in means.items()}
    assert claim_holds("just_one_byte", [run]) == holds
