"""The parts of a round may carry fragments, which are published at once and count as one update."""

from __future__ import annotations

from typing import Any

from p2pnode.protocols.api import effects as fx
from p2pnode.protocols.api import events as ev
from p2pnode.protocols.ledger.signing import sign_batch
from p2pnode.protocols.replication.messages import BatchesKind, SignedBatches
from p2pnode.protocols.sparse.code import COMPRESSION_RATIOS, SLICE, SparseCode
from p2pnode.protocols.wire.codec import encode
from tests.support.core import SCOPE, identity, ledger_mode
from tests.support.ledger_swarm import SPARSE_ROUND_S, LedgerSwarm, sparse_entry

PARTS = 5
SLICES = 10
ROUND_S = 1.0
CODE = SparseCode(SLICES * SLICE)


def streaming(count: int, **options: Any) -> LedgerSwarm:
    swarm: LedgerSwarm = LedgerSwarm.of(count, sparse=CODE, **options)
    for trainer in swarm.trainers.values():
        trainer.parts = PARTS
        trainer.streams = True
        trainer.slowness = ROUND_S / SPARSE_ROUND_S
    return swarm


def run_to_third_part(swarm: LedgerSwarm) -> None:
    """Stop while node 0 runs the third part of a round."""
    swarm.run(12)
    swarm.run_until(lambda: swarm.trainers[0].parts_made == 2, 5, step_s=0.01)
    swarm.run_until(lambda: swarm.trainers[0].parts_made == 3, 5, step_s=0.01)


def test_fragments_reach_peers_before_the_round_ends_and_add_up_to_one_update() -> None:
    swarm = streaming(2)
    run_to_third_part(swarm)
    swarm.run(0.15)
    own_log = ledger_mode(swarm.cores[0]).ledger.own_log
    assert ledger_mode(swarm.cores[1]).ledger.count(own_log) % SLICES == 4

    jobs = swarm.effects(fx.TrainLocally, 0)[-3 - 3 * PARTS : -3]
    assert [job.count for job in jobs] == 3 * [10, 8, 6, 4, 2]
    assert [job.first - jobs[0].first for job in jobs] == list(range(0, 30, 2))
    swarm.converge()


def test_an_update_under_way_is_neither_withheld_nor_made_sparser() -> None:
    swarm = streaming(2)
    run_to_third_part(swarm)
    ratio = swarm.status(0).compression_ratio
    since = swarm.now
    swarm.at(swarm.now, 0, ev.BandwidthAllowed(1.0))
    swarm.run(ROUND_S)

    fourth, fifth, following, *_ = swarm.effects(fx.TrainLocally, 0, since=since)
    assert [(job.count, job.compression_ratio) for job in (fourth, fifth)] == [
        (4, ratio),
        (2, ratio),
    ]
    assert (following.count, following.compression_ratio) == (0, COMPRESSION_RATIOS[-1])


def test_a_final_round_with_entries_only_in_its_fragments_is_not_the_last() -> None:
    swarm = streaming(1)
    swarm.run(12)
    core = swarm.cores[0]
    rounds = ledger_mode(core).rounds
    ledger = ledger_mode(core).ledger
    core.handle(ev.Finish(), swarm.now)

    def answer(codes: bytes, *, is_partial: bool) -> None:
        result = ev.TrainedLocally(ledger.next_position, codes, 1.0, is_partial=is_partial)
        swarm.now += ROUND_S
        core.handle(result, swarm.now)

    answer(b"", is_partial=False)
    answer(sparse_entry(CODE), is_partial=True)
    answer(b"", is_partial=False)
    assert not rounds.has_finished
    answer(b"", is_partial=True)
    answer(b"", is_partial=False)
    assert rounds.has_finished


def test_an_abandoned_log_ends_the_update() -> None:
    swarm = streaming(2)
    run_to_third_part(swarm)
    running = swarm.effects(fx.TrainLocally, 0)[-1]
    abandoned = running.log
    # A peer knows a later entry of the log, as it does after a virtual machine was rolled back.
    later = sign_batch(identity(0), SCOPE, running.first, 1, CODE.pack(sparse_entry(CODE)))
    frame = encode(SignedBatches((later,), BatchesKind.PUSH))
    swarm.at(swarm.now, 0, ev.Frame(identity(1).peer, frame))
    swarm.run(ROUND_S)

    first = next(job for job in swarm.effects(fx.TrainLocally, 0) if job.log != abandoned)
    assert (first.first, first.count) == (0, SLICES)
    swarm.converge()
