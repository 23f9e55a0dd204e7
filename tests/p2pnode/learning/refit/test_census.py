"""A leader's question is checked before a member remembers it."""

import numpy as np
import pytest

from p2pnode.learning.refit.census import Census, Question


def question(*, members=3.0, factor=1.0):
    census = Census(weights=np.ones(2, np.float32), members=members, has_drift=True)
    factors = np.full(2, factor, np.float32)
    return Question(change=np.zeros((5, 2), np.float32), factors=factors, census=census).pack()


def test_a_question_keeps_its_census():
    census = Question.unpack(question(), features=4, classes=2).census
    assert (census.members, census.has_drift, census.weights.tolist()) == (3, True, [1, 1])


@pytest.mark.parametrize("values", [{"members": 1e20}, {"members": -1.0}, {"factor": 0.5}])
def test_an_absurd_question_is_refused(values):
    with pytest.raises(ValueError, match="out of range"):
        Question.unpack(question(**values), features=4, classes=2)
