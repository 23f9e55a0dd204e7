"""The verdict on whether joining has helped."""

from importlib.util import find_spec

import pytest
import torch

from p2pnode.recipes.comparison import ComparisonVerdict, compare

pytestmark = [
    pytest.mark.long,  # CI installs the extra only for the long tests.
    pytest.mark.skipif(not find_spec("sklearn"), reason="needs the extra `train`"),
]


def test_a_better_ranking_of_a_rare_class_counts_although_the_accuracy_is_equal() -> None:
    row = torch.arange(2000)
    risks = torch.full((2000,), 0.02), torch.where(row < 100, 0.4, 0.001)
    alone, together = (torch.stack([1 - risk, risk], 1).log() for risk in risks)
    comparison = compare(alone=alone, together=together, targets=(row < 40).long())
    assert (comparison.verdict, comparison.never_predicted) == (ComparisonVerdict.BETTER, [1])
    precisions = [scores["average precision"] for scores in comparison.scores.values()]
    assert precisions == pytest.approx([0.02, 0.4])


def test_two_examples_do_not_make_a_verdict_certain() -> None:
    targets = torch.zeros(2)
    comparison = compare(alone=torch.tensor([2.0, 3.0]), together=targets, targets=targets)
    assert comparison.verdict is ComparisonVerdict.PROBABLY_BETTER


@pytest.mark.parametrize(
    ("errors_alone", "errors_together", "verdict"),
    [
        (30, 10, ComparisonVerdict.BETTER),
        (11, 10, ComparisonVerdict.PROBABLY_BETTER),
        (10, 10, ComparisonVerdict.NOT_BETTER),
        (10, 11, ComparisonVerdict.NOT_BETTER),
        (10, 30, ComparisonVerdict.WORSE),
    ],
)
def test_together_is_called_better_only_if_it_is(
    errors_alone: int, errors_together: int, verdict: ComparisonVerdict
) -> None:
    alone, together = ((torch.arange(100) < n).long() for n in (errors_alone, errors_together))
    targets = torch.zeros(100)
    logits = torch.eye(2)
    classes = compare(alone=logits[alone], together=logits[together], targets=targets.long())
    numbers = compare(alone=alone.float(), together=together.float(), targets=targets)
    assert (classes.verdict, numbers.verdict) == (verdict, verdict)
