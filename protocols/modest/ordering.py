"""Decide which of two rounds takes precedence, who leads the next, and what a model descends from.

These functions depend only on signed announcements, so all nodes reach the same answers.
"""

from collections.abc import Container

from p2pnode.protocols.modest.messages import BRANCHES_MAX, Branch, Contribution, Round
from p2pnode.protocols.modest.sampling import NUM_POSITIONS, sample_position
from p2pnode.protocols.wire.fields import UINT_MAX
from p2pnode.protocols.wire.identity import PeerId
from p2pnode.protocols.wire.merkle import Digest

ROUND_MODULUS = UINT_MAX + 1


def is_later(number: int, other: int) -> bool:
    """Return True if round `number` comes after round `other`.

    Round numbers wrap around (RFC 1982), so that an attacker cannot exhaust them.
    """
    return 0 < (number - other) % ROUND_MODULUS < ROUND_MODULUS // 2


def outranks(round_: Round, other: Round) -> bool:
    """Return True if nodes should follow `round_` instead of `other`."""
    if round_.number != other.number:
        return is_later(round_.number, other.number)
    return _rank(round_) > _rank(other)


def _rank(round_: Round) -> tuple[int, int, int, bytes]:
    """Of rival last rounds, as after a restart of all members, the most trained model wins."""
    position = sample_position(round_.aggregator, round_.base)
    return round_.attempt, round_.age * round_.is_last, NUM_POSITIONS - position, round_.base


def successors(
    result: Digest, inputs: tuple[Contribution, ...], satisfied: Container[PeerId] = ()
) -> list[PeerId]:
    """Return the candidates for the next aggregator. Each acts only if the earlier ones don't."""
    authors = (each.author for each in inputs if each.author not in satisfied)
    return sorted(authors, key=lambda author: (sample_position(author, result), author))


def extend_history(
    branches: tuple[Branch, ...], number: int, tag: bytes | None
) -> tuple[Branch, ...]:
    """Append round `number` to a history: as a new branch `tag`, or else to the last branch."""
    if tag is None:
        return (*branches[:-1], Branch(branches[-1].tag, number))
    return (*branches[1 - BRANCHES_MAX :], Branch(tag, number))


def descends_from(branches: tuple[Branch, ...], origin: Branch | None) -> bool:
    """Return True if a model with this history includes all training up to `origin`."""
    if origin is None:
        return False
    return any(
        branch.tag == origin.tag and not is_later(origin.last, branch.last) for branch in branches
    )
