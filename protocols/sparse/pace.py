"""Choose the number of local steps per round, which determines how many bytes training costs.

Short rounds learn best, so they get longer only for large models. A large swarm sends sparser
updates instead. Nodes need not agree on the number of steps. `cycle_s` allows more steps per round;
`local_steps` has no effect here.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Mapping
from heapq import nlargest
from statistics import median, median_high

from p2pnode.protocols.sparse.code import COMPRESSION_RATIOS, SparseCode
from p2pnode.protocols.wire.entries import FORGOTTEN_LOGS
from p2pnode.protocols.wire.identity import LogId, PeerId, author_of

# Steps between two entries of a slice. Measured in docs/design/learning.md.
STEPS_MIN = 10
STEPS = 30  # The maximum, unless even the sparsest updates exceed `VALUES_PER_PARAMETER_MAX`.
# Rounds get longer if a node would receive more bytes per step. Not tuned.
RECEIVED_MAX = 8000
# In `STEPS` steps, a node receives at most this many values per parameter, as from 16 authors at
# a compression ratio of 8.
VALUES_PER_PARAMETER_MAX = 2
# Steps in an author's first round. Every second round adds a step, up to the usual number.
FIRST_STEPS = 5
# A short planned run gets shorter rounds, so that it has this many.
PLANNED_ROUNDS_MIN = 100
# A member without further steps publishes until the remainder is this fraction of all that its
# model has learned. That takes about nine updates after a short run, and four after a long run.
REMAINDER_TARGET = 0.02
AGE_AUTHORS_MIN = 3  # The smallest number whose median one attacker does not control.
# Above this many parameters, a model is large: a copy of it takes more than 10 ms. Not tuned.
SMALL_PARAMETERS_MAX = 1 << 23
FRAGMENTS = 5  # Per update of a large model. Each takes a temporary copy of its parameters.


def swarm_compression_ratio(code: SparseCode, authors: int) -> int:
    """Return the compression ratio for this many authors, if bandwidth is no concern."""
    wanted = max(code.default_compression_ratio, authors / VALUES_PER_PARAMETER_MAX)
    return next((each for each in COMPRESSION_RATIOS if each >= wanted), COMPRESSION_RATIOS[-1])


def steps_per_round(code: SparseCode, authors: int, first: int, fitting: int = 0) -> int:
    """Return the number of local steps to take before producing an update.

    A young model changes everywhere at once, while an update holds only part of that change. A
    small swarm therefore starts with short rounds.

    Args:
        code: The layout of entries. A round has one entry per slice.
        authors: Number of authors, including this node.
        first: The log position of the update's first entry.
        fitting: How many steps fit in the time until the next round may start.
    """
    shortest, usual = _bounds(code, authors)
    scheduled = min(usual, shortest + first // (2 * code.slices))
    return max(scheduled, min(fitting, _max_steps(authors)))


def planned_round_steps(steps: int, plan: int, longest_plan: int) -> int:
    """Return the steps of a round in a planned run, so that all members' rounds last equally long.

    Args:
        steps: The result of `steps_per_round`. The member with the longest plan takes at most that.
        plan: This member's plan.
        longest_plan: The largest of all members' plans.
    """
    return max(1, round(plan * min(steps / longest_plan, 1 / PLANNED_ROUNDS_MIN)))


def steps_behind(code: SparseCode, authors: int, entries: int) -> int:
    """Return the minimum number of local steps that an author took for `entries` entries."""
    first, usual = _bounds(code, authors)
    rounds = entries // code.slices
    short = min(rounds, 2 * (usual - first))
    return short * first + (short - 1) ** 2 // 4 + (rounds - short) * usual


def swarm_age(
    code: SparseCode,
    counts: Mapping[LogId, int],
    local_steps: int,
    authors: int,
    stated_steps: Collection[int] = (),
) -> int:
    """Return the step count for learning-rate schedules, which is at least `local_steps`.

    This is a median over authors, which resists attackers. It covers only as many authors as are
    active, those with the most entries, so that short-lived identities do not distort it.

    Args:
        code: The layout of entries.
        counts: The entry count of each log.
        local_steps: This node's own number of steps.
        authors: Number of active authors, including this node.
        stated_steps: The total steps that each peer has signed. Their median limits the result,
            because nobody signs the entry counts of a checkpoint.
    """
    entries = Counter[PeerId]()
    for log, count in counts.items():
        if log != FORGOTTEN_LOGS:
            entries[author_of(log)] += count
    covered = max(authors, AGE_AUTHORS_MIN)
    largest = nlargest(covered, entries.values())
    if not largest:
        return local_steps
    age = steps_behind(code, len(largest), int(median(largest)))
    if stated_steps:
        age = min(age, median_high(nlargest(covered, [local_steps, *stated_steps])))
    return max(local_steps, age)


def _bounds(code: SparseCode, authors: int) -> tuple[int, int]:
    """Return the number of steps in the first round and in later rounds.

    Rounds grow with the total bytes of all authors' updates.
    """
    received = authors * code.update_bytes(swarm_compression_ratio(code, authors))
    usual = min(_max_steps(authors), max(STEPS_MIN, received // RECEIVED_MAX))
    return min(usual, max(FIRST_STEPS, 2 * authors)), usual


def _max_steps(authors: int) -> int:
    return max(STEPS, STEPS * authors // (VALUES_PER_PARAMETER_MAX * COMPRESSION_RATIOS[-1]))
