"""Choose validation examples by their content.

A resumed run continues from weights that were trained on an earlier version of the data. An
example's role therefore must not depend on the order or the presence of different examples. That
rules out exact shares, and quotas per class.
"""

from collections import Counter
from collections.abc import Sequence
from hashlib import sha256

VALIDATION_FRACTION = 0.2
# This many equal examples count as duplicates, and share one role. Further copies are ranked
# separately, or a frequent case could be held out entirely and never be learned.
DUPLICATES_MAX = 5
RANK_BYTES = 6  # A float64 holds these exactly.


def hash_ranks(contents: Sequence[str], classes: Sequence[str], *, seed: int) -> list[float]:
    """Return a uniform number in [0, 1) for each example. Hold out the examples below a bound.

    Args:
        contents: Each example in a canonical form, without its class.
        classes: Copies are counted per class. Otherwise, a class doesn't affect the rank.
        seed: Selects another split.
    """
    copies: Counter[tuple[str, str]] = Counter()
    ranks = []
    for content, label in zip(contents, classes, strict=True):
        copies[content, label] += 1
        repetition = max(0, copies[content, label] - DUPLICATES_MAX)
        digest = sha256(f"{seed} {repetition} {content}".encode()).digest()
        ranks.append(int.from_bytes(digest[:RANK_BYTES]) / (1 << 8 * RANK_BYTES))
    return ranks
