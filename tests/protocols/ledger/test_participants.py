"""Authors with negligible entries have no influence on pacing, shares or compaction."""

from __future__ import annotations

from collections.abc import Iterable

import numpy as np

from p2pnode.protocols.api.effects import TrainLocally
from p2pnode.protocols.api.turn import Turn
from p2pnode.protocols.ledger.compaction import Compaction
from p2pnode.protocols.ledger.equivocation import sign_batch
from p2pnode.protocols.ledger.ledger import OPEN_ROSTER, Ledger
from p2pnode.protocols.ledger.participants import Participants
from p2pnode.protocols.ledger.settings import SparseSettings, adapt_limits
from p2pnode.protocols.ledger.sum_jobs import SumJobs
from p2pnode.protocols.sparse.code import SparseCode
from p2pnode.protocols.wire.limits import LAPTOP
from tests.support.core import identity
from tests.support.ledgers import SCOPE

CODE = SparseCode(2000)
LIMITS = adapt_limits(CODE, LAPTOP)
ME = 1
HONEST = range(1, 5)
MADE_UP = range(100, 105)
DAY_S = 86_400.0


def entry(level: int) -> bytes:
    """Return an entry whose values all have this level."""
    places = np.tile(np.arange(CODE.kept), (CODE.blocks, 1))
    levels = np.full(CODE.blocks, level)
    nothing = np.zeros_like(places)
    return CODE.entry(places, levels, levels, nothing, nothing)


def filled(made_up_entries: int) -> tuple[Ledger, Participants]:
    """Fill a ledger with 20 entries per honest author, and negligible entries of Sybils."""
    ledger = Ledger(identity(ME).peer, SCOPE, CODE, LIMITS)
    for authors, level, count in ((HONEST, 150, 20), (MADE_UP, 0, made_up_entries)):
        for author in authors:
            for step in range(count):
                assert ledger.add(
                    sign_batch(identity(author), SCOPE, step, 1, CODE.pack(entry(level))), 0.0
                ).batches
    return ledger, Participants(ledger, identity(ME).peer, 1, 0.0)


def peers(numbers: Iterable[int]) -> set[bytes]:
    return {identity(number).peer for number in numbers}


def test_negligible_authors_are_not_participants() -> None:
    ledger, participants = filled(100)
    assert participants.within(DAY_S, 1.0) == peers(HONEST)
    newcomer = Participants(ledger, identity(9).peer, 1, 0.0)
    assert newcomer.within(DAY_S, 1.0) == peers([*HONEST, 9]), (
        "a node without entries reaches the same result"
    )
    participants.on_entries(identity(2).peer, 2 * DAY_S)
    assert participants.within(DAY_S, 2 * DAY_S) == peers([ME, 2])


def test_negligible_authors_affect_neither_pace_nor_compaction() -> None:
    """Regression test: five Sybils with 15 MB of such entries stalled four nodes for a week.

    The Sybils formed a majority that never agreed to compact.
    """
    ledger, participants = filled(100)
    jobs = SumJobs(
        ledger,
        participants,
        SparseSettings(CODE.name),
        LIMITS,
        entry_bytes=CODE.entry_bytes,
        now=0.0,
    )
    turn = Turn(1.0)
    jobs.step(turn)
    jobs.on_applied()
    jobs.step(turn)
    assert [effect.authors for effect in turn.effects if isinstance(effect, TrainLocally)] == [
        len(HONEST)
    ]

    compaction = Compaction(
        ledger,
        me=identity(ME).peer,
        limits=LIMITS,
        peer_states={},
        participants=participants,
        members=OPEN_ROSTER,
        now=0.0,
    )
    compaction.tick(Turn(LIMITS.compaction_s_min))
    assert compaction.epoch == 1
    # Sending these frames requires cores.
    compaction._contributors |= dict.fromkeys(map(ledger.tag, peers(HONEST)))
    vector = compaction.tick(Turn(2 * LIMITS.compaction_s_min))
    assert sum(prefix.count for prefix in vector) > 400, "the Sybils' entries are compacted too"
