"""The rule for the length of a round, which determines how many bytes training costs.

An update is published in *fragments*, which are spread over its round. A member

* **may** publish a fragment from `earliest_step` on, if its links are ready (`rounds.delivery`),
  and an epoch is not about to end;
* **must** publish it at `latest_step` of a planned run, however slow the links are. The other
  members then wait for it to arrive; see `rounds.planned.transit`.

So a slow link makes updates rarer, and never sparser. The constants were chosen in
docs/design/learning.md.
"""

import math
from collections import Counter
from collections.abc import Collection, Mapping
from heapq import nlargest
from statistics import median, median_high

from p2pnode.protocols.sparse.code import COMPRESSION_RATIO, SparseCode
from p2pnode.protocols.wire.entries import FORGOTTEN_LOGS
from p2pnode.protocols.wire.identity import LogId, PeerId, author_of

ROUND_STEPS = 30  # The shortest round of an open-ended run, or of a long plan.
FIRST_ROUND_STEPS = 4  # Of an open-ended run. Every second round adds a step.
AUTHORS_PER_FIRST_STEP = 4  # A crowd's short rounds would be too much traffic.
PLANNED_ROUNDS = 100  # A short plan has shorter rounds, so that there is room for this many.
PLANNED_ROUNDS_MIN = 25
# Once a refit has worked, because it repairs most of what long rounds cost. With fewer, the first
# long round would end the drift correction.
REFIT_ROUNDS_MIN = 9
# Until its updates have had room for each parameter four times, a member's remainder may hold
# much of what it has learned.
UPDATES_MIN = 4 * COMPRESSION_RATIO
LAST_ROUND_FRACTION_MAX = 0.02
FRAGMENTS_MAX = 5
FRAGMENT_PARAMETERS_MIN = 1 << 19  # A smaller fragment is not worth its acknowledgment.
AGE_AUTHORS_MIN = 3  # The smallest number whose median one attacker does not control.


def count_fragments(parameters: int, plan: int) -> int:
    """Return the number of fragments in an update. `plan` is 0 in an open-ended run."""
    by_plan = plan // PLANNED_ROUNDS if plan else FRAGMENTS_MAX
    return max(1, min(FRAGMENTS_MAX, by_plan, parameters // FRAGMENT_PARAMETERS_MIN))


def fragment_entries(code: SparseCode, log_position: int, fragments: int) -> int:
    """Return the number of entries from `log_position` to the end of its fragment."""
    index = log_position % code.slices
    ends = (number * code.slices // fragments for number in range(1, fragments + 1))
    return next(end for end in ends if end > index) - index


def last_round_fraction(longest_plan: int) -> float:
    """Return the fraction at the end of a plan in which members publish only if they must.

    No member leads by more at the end. So none publishes twice after another has finished.
    """
    return min(LAST_ROUND_FRACTION_MAX, ROUND_STEPS / longest_plan)


def open_round_steps(*, rounds: int, authors: int) -> int:
    """Return the shortest round of an open-ended run, once each author has had some rounds.

    A young model changes everywhere at once, while an update holds only a part of that change. So a
    small swarm starts with short rounds.
    """
    first_steps = max(FIRST_ROUND_STEPS, authors // AUTHORS_PER_FIRST_STEP)
    return min(ROUND_STEPS, first_steps + rounds // 2)


def earliest_step(
    last_step: int, *, plan: int, longest_plan: int, fragments: int, round_steps: int = ROUND_STEPS
) -> int:
    """Return the first step at which a fragment may follow that of `last_step`.

    In a planned run, those steps are at the same fractions of all members' plans.
    """
    if not plan:
        return last_step + math.ceil(round_steps / fragments)
    ticks = fragments * max(PLANNED_ROUNDS, longest_plan // ROUND_STEPS)
    next_tick = last_step * ticks // plan + 1
    return -(-next_tick * plan // ticks)


def latest_step(last_step: int, *, plan: int, fragments: int, is_refit: bool = False) -> float:
    """Return the step at which a fragment must follow that of `last_step`, or infinity."""
    if not plan:
        return math.inf
    rounds = REFIT_ROUNDS_MIN if is_refit else PLANNED_ROUNDS_MIN
    step = last_step + max(1, plan // (rounds * fragments))
    return min(step, plan) if last_step < plan else step


def steps_behind(code: SparseCode, entries: int, authors: int = 1) -> int:
    """Return how many steps an author of an open-ended run took at least for these entries."""
    rounds = entries // code.slices
    early = range(min(rounds, 2 * ROUND_STEPS))
    early_steps = sum(open_round_steps(rounds=each, authors=authors) for each in early)
    return early_steps + (rounds - len(early)) * ROUND_STEPS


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
    usual_entries = int(median(largest))
    if not stated_steps:
        return max(local_steps, steps_behind(code, usual_entries, len(largest)))
    stated = median_high(nlargest(covered, [local_steps, *stated_steps]))
    # Even the first rounds may have been full ones.
    return max(local_steps, min(stated, usual_entries // code.slices * ROUND_STEPS))
