"""Labels in another order conflict, and data that merely differ do not."""

from collections.abc import Sequence

import numpy as np
import pytest

from p2pnode.protocols.records.class_means import (
    SAMPLES_MIN,
    Summary,
    decode_summary,
    encode_summary,
    find_mismatches,
    find_outvoted,
)
from p2pnode.protocols.records.label_mode import CONFLICT_RATIO

CENTERS = np.random.default_rng(0).normal(size=(12, 32))


def summary_of(classes: Sequence[int | None], seed: int, samples: int = 50) -> Summary:
    """Each label has samples around the center with that index, or none."""
    rng = np.random.default_rng(seed)
    shape = (samples, 32)
    parts = [
        np.zeros((0, 32)) if each is None else CENTERS[each] + rng.normal(size=shape)
        for each in classes
    ]
    counts = np.array([len(part) for part in parts], float)
    sums = np.stack([part.sum(0) for part in parts])
    return decode_summary(encode_summary(counts, sums, np.array([(p**2).sum() for p in parts])))


@pytest.mark.parametrize(
    ("classes", "expected"),
    [
        ([0, 1, 2, 3], []),
        ([0, 2, 1, 3], [(1, 2), (2, 1)]),
        ([0, 2, 3, None], [(1, 2), (2, 3)]),  # A directory is missing.
        ([None, 1, None, 3], []),
        ([8, 9, 10, 11], []),  # Another camera.
    ],
)
def test_mismatches(classes: list[int | None], expected: list[tuple[int, int]]) -> None:
    found = find_mismatches(summary_of(classes, seed=1), summary_of(range(4), seed=2))
    assert sorted(each[1:] for each in found if each.ratio >= CONFLICT_RATIO) == expected


def test_rare_classes_are_not_sent_and_invalid_summaries_are_refused() -> None:
    assert not encode_summary(np.full(3, SAMPLES_MIN - 1.0), np.ones((3, 4)), np.ones(3))
    valid = encode_summary(np.array([9.0, 0, 0]), np.ones((3, 4)), np.ones(3))
    for data in (b"", valid[:-1], valid * 2, valid[:1] + b"\xff\xff" + valid[3:]):
        with pytest.raises(ValueError, match=r"expected|size"):
            decode_summary(data)


def test_only_a_minority_with_two_opponents_is_outvoted() -> None:
    assert find_outvoted({"a": {"b"}, "b": {"a"}}) == set()
    assert find_outvoted({"a": {"c"}, "b": {"c"}, "c": {"a", "b"}}) == {"c"}
    tie = {"a": {"c", "d"}, "b": {"c", "d"}, "c": {"a", "b"}, "d": {"a", "b"}}
    assert find_outvoted(tie) == set()
