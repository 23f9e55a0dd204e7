"""Comparing a model's answer with the expected answer."""

import pytest

from p2pnode.recipes.tuning.answers import is_correct


@pytest.mark.parametrize(
    ("answer", "expected"), [("37.", "37"), (" on 4  may!", "On 4 May"), ("?", "?")]
)
def test_ignores_case_spacing_and_punctuation(answer: str, expected: str) -> None:
    assert is_correct(answer, expected)


@pytest.mark.parametrize(
    ("answer", "expected"),
    [("137", "37"), ("-3", "3"), ("3.7", "3 7"), ("not red", "red"), ("C", "C++"), ("", "?")],
)
def test_rejects_a_similar_but_different_answer(answer: str, expected: str) -> None:
    assert not is_correct(answer, expected)
