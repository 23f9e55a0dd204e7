"""Number of local steps for each entry: few while the model of a small swarm is young, more with
many authors.

Owns that number, which decides the bytes that learning costs. Nodes needn't agree on it: an entry
doesn't say how it was made. Of the settings only `cycle_s` changes it: longer rounds have more
steps. `local_steps` has no effect here.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping
from statistics import median

from p2pnode.protocols.sparse.code import SparseCode
from p2pnode.protocols.wire.identity import LogId, PeerId, author_of

# Between two entries of a slice: shorter rounds bring nothing (measured:
# docs/figures/sparse-updates.md).
STEPS_MIN = 10
STEPS = 30  # at most; with more than 15 authors, two for each of them (measured, as above)
# Bytes of entries, as in memory, that a node receives for each of its steps; then rounds get longer
# (guess).
RECEIVED_MAX = 1200
# For an author's first round; each second round takes one more, up to the usual number (measured,
# as above).
FIRST_STEPS = 5


def steps_of(code: SparseCode, authors: int, first: int, count: int = 1, fitting: int = 0) -> int:
    """Return the local steps before an author's entries `first` and on: a round has one entry for
    each slice of the model.

    A young model changes everywhere at once, and an entry contains a part of that: a few authors
    begin with short rounds. `fitting`: the number of steps there is time for until the next round
    may begin.
    """
    shortest, usual = _bounds(code, authors)
    paced = min(usual, shortest + first // (2 * code.slices))
    return -(-max(paced, min(fitting, _most(authors))) * max(1, count) // code.slices)


def steps_behind(code: SparseCode, authors: int, entries: int) -> int:
    """Return the number of local steps that an author has made for so many entries, if it never had
    time for more.
    """
    first, usual = _bounds(code, authors)
    rounds = entries // code.slices
    short = min(rounds, 2 * (usual - first))
    return short * first + (short - 1) ** 2 // 4 + (rounds - short) * usual


def swarm_age(code: SparseCode, counts: Mapping[LogId, int], own: int) -> int:
    """Return the median number of steps of all members, or `own`, our own number, if that is more:
    for learning-rate schedules.

    `counts`: entries in each log. The median withstands attackers.
    """
    entries = Counter[PeerId]()
    for log, count in counts.items():
        entries[author_of(log)] += count
    return (
        max(own, steps_behind(code, len(entries), int(median(entries.values()))))
        if entries
        else own
    )


def _bounds(code: SparseCode, authors: int) -> tuple[int, int]:
    """Return the steps of the first round and of later ones: the larger all authors' entries are,
    the more.

    With `byzantine_max` all rounds are long: those swarms have many members, though a new member
    doesn't know it yet.
    """
    received = authors * code.slices * code.entry_bytes
    usual = min(_most(authors), max(STEPS_MIN, received // RECEIVED_MAX))
    return usual if code.byzantine_max else min(usual, max(FIRST_STEPS, 2 * authors)), usual


def _most(authors: int) -> int:
    return max(STEPS, 2 * authors)
