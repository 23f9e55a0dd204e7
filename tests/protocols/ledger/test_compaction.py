"""Compaction bounds memory, absent nodes recover by checkpoint, and attackers cause no loss."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest

from p2pnode.protocols.api import effects as fx
from p2pnode.protocols.api import events as ev
from p2pnode.protocols.api.turn import Turn
from p2pnode.protocols.ledger.messages import (
    LedgerCheckpointOffer,
    LogPosition,
    StableVector,
    VersionVector,
)
from p2pnode.protocols.ledger.settings import ScalarsSettings
from p2pnode.protocols.transfer.blob_server import blob_frames
from p2pnode.protocols.wire.codec import encode
from p2pnode.protocols.wire.entries import AuthorSummary, PrefixHash
from p2pnode.protocols.wire.merkle import CHUNK_BYTES, Digest, Tree
from p2pnode.protocols.wire.messages import Gone, Ping, Want
from tests.support.core import Bench, digest_of, identity, ledger_mode, log_of, offer_of
from tests.support.ledger_swarm import LedgerSwarm, ledger_core, signed, small, some_codes

LIMITS = small()


def make_swarm(count: int, *, limits: Any = LIMITS, **options: Any) -> LedgerSwarm:
    swarm = LedgerSwarm(
        {
            i: ledger_core(i, limits=limits, batch_entries=32, batch_wait_s=1.0)
            for i in range(count)
        },
        **options,
    )
    swarm.join()
    return swarm


def ledger(swarm: LedgerSwarm, number: int) -> Any:
    return ledger_mode(swarm.cores[number]).ledger


@pytest.mark.long
def test_compacts_stable_entries_without_forcing_adoption() -> None:
    swarm = make_swarm(5)
    swarm.run(5)
    swarm.loss = 0.2  # Wait until all nodes have met; an unseen author counts as a newcomer.
    held = []
    for _ in range(6):
        swarm.run(10)
        held.append(max(status.memory_bytes for status in swarm.statuses()))
    assert all(status.compacted_entries > 3000 for status in swarm.statuses()), swarm.statuses()
    assert max(held[3:]) < 2 * max(held[:3]), "memory is bounded"
    assert all(len(disk.batches) < 2000 for disk in swarm.disks.values()), "disk usage is bounded"
    assert swarm.counts["Adopt"] == 0
    swarm.pause()
    swarm.settle(60)
    digests = {disk.checkpoint for disk in swarm.disks.values()}
    assert len(digests) <= 2, (
        "all checkpoints are equal, except that one node may be a compaction behind"
    )
    assert not any("DIVERGED" in key or "FAILED" in key for key in swarm.counts), swarm.counts


@pytest.mark.long
def test_long_absent_node_adopts_checkpoint_and_keeps_its_entries() -> None:
    limits = replace(LIMITS, away_s_max=20.0)
    swarm = LedgerSwarm(
        {i: ledger_core(i, limits=limits, batch_entries=32, batch_wait_s=1.0) for i in range(4)}
    )
    swarm.join()
    swarm.run(10)
    swarm.part((0, 1, 2), (3,))
    swarm.run(50)
    assert all(swarm.status(i).compacted_entries > 1000 for i in (0, 1, 2))
    own = swarm.status(3).own_steps
    assert own > ledger(swarm, 0).counts()[log_of(3)] + 500, "no peer has received its entries"
    swarm.heal()
    swarm.run(30)
    swarm.pause()
    swarm.settle(60)
    assert swarm.counts["Adopt"] == 1
    assert swarm.status(3).own_steps >= own
    assert ledger(swarm, 0).counts()[log_of(3)] >= own, "none of its entries is lost"
    assert swarm.status(0).entries == len(swarm.said)


def test_applies_local_entries_after_adoption_before_training() -> None:
    """A node that trained alone after a restart has a log that no checkpoint covers."""
    mode = ledger_mode(ledger_core(0))
    jobs = mode.jobs
    code = some_codes(8, "ours")

    def asked(now: float) -> Any:
        turn = Turn(now)
        jobs.step(turn)
        (effect,) = turn.effects
        return effect

    assert isinstance(asked(1.0), fx.TrainLocally)
    mode.ledger.append_own(jobs.on_trained(0, code, 1.0), 0, code)
    mode.ledger.add(signed(1, 0, some_codes(8, "theirs")), 1.0)
    assert isinstance(asked(1.0), fx.Apply)
    jobs.on_applied()
    jobs.to_adopt = digest_of("checkpoint")
    assert isinstance(asked(2.0), fx.Adopt)
    vector = (PrefixHash(log_of(2), 256, bytes(32)),)
    jobs.on_adopted(vector)
    mode.ledger.adopt(vector)
    effect = asked(3.0)
    assert isinstance(effect, fx.Apply)
    assert {span.log for span in effect.add} == {log_of(0), log_of(1)}


def test_newcomer_fetches_checkpoint_then_tail() -> None:
    swarm = make_swarm(5)
    swarm.crash(4)
    swarm.run(40)
    assert swarm.status(0).compacted_entries > 1000
    swarm.restart(4, limits=LIMITS, batch_entries=32, batch_wait_s=1.0)
    began = swarm.now
    while not swarm.disks[4].vector and swarm.now < began + 30:
        swarm.run(0.5)
    assert swarm.counts["Adopt"] == 1
    swarm.pause()
    swarm.settle(60)
    assert swarm.status(4).compacted_entries > 1000


def test_restarts_from_checkpoint() -> None:
    swarm = make_swarm(3)
    swarm.run(40)
    swarm.pause()
    swarm.settle(30)
    before = swarm.status(1)
    assert before.compacted_entries > 0
    swarm.crash(1)
    swarm.restart(1, limits=LIMITS, batch_entries=32, batch_wait_s=1.0)
    swarm.at(swarm.now, 1, ev.Pause(True))
    swarm.settle(20)
    assert swarm.status(1).compacted_entries == before.compacted_entries
    assert swarm.counts["Adopt"] == 0


@pytest.mark.long
def test_forged_stable_vectors_lose_no_entries() -> None:
    swarm = make_swarm(4)
    swarm.run(20)
    tags = tuple(ledger(swarm, 0).tag(log_of(i)) for i in range(4))
    lies = [
        StableVector(5, tags, tuple(LogPosition(tag, 1 << 40, bytes(16)) for tag in tags)),
        StableVector(5, tags, tuple(LogPosition(tag, 256, bytes(16)) for tag in tags)),
        StableVector((1 << 48) - 1, tags, ()),
        StableVector(6, (bytes(20),), (LogPosition(bytes(20), 256, bytes(16)),)),
        StableVector(1, tuple(bytes([i, i // 256]) * 8 for i in range(256)), ()),
    ]
    for round_ in range(6):
        for at, lie in enumerate(lies):
            swarm.at(swarm.now + at, 0, ev.Frame(identity(1).peer, encode(lie)))
            later = replace(lie, epoch=min(lie.epoch + round_, (1 << 48) - 1))
            swarm.at(swarm.now + at, 2, ev.Frame(identity(1).peer, encode(later)))
        swarm.run(10)
    assert all(status.epoch < 1 << 24 for status in swarm.statuses())
    swarm.run(30)
    swarm.pause()
    swarm.settle(60)
    assert swarm.status(0).entries == len(swarm.said), "every published entry is in the sum"


@pytest.mark.long
def test_full_ledger_compacts_without_absent_nodes() -> None:
    limits = replace(LIMITS, compaction_entries_min=1 << 30, ledger_bytes_max=100_000)
    swarm = make_swarm(4, limits=limits)
    swarm.run(5)
    swarm.crash(3)
    for _ in range(10):
        swarm.run(10)
        assert (
            max(status.memory_bytes for status in swarm.statuses()) <= 1.1 * limits.ledger_bytes_max
        )
    assert all(swarm.status(i).compacted_entries > 0 for i in (0, 1, 2))


@pytest.mark.long
@pytest.mark.parametrize("full", [False, True])
def test_long_partition_loses_no_entries(full: bool) -> None:
    limits = replace(
        LIMITS,
        away_s_max=20.0,
        **({"ledger_bytes_max": 60_000, "compaction_entries_min": 1 << 30} if full else {}),
    )
    swarm = LedgerSwarm(
        {i: ledger_core(i, limits=limits, batch_entries=32, batch_wait_s=1.0) for i in range(4)}
    )
    swarm.join()
    swarm.run(10)
    before = [status.compacted_entries for status in swarm.statuses()]
    swarm.part((0, 1), (2, 3))
    swarm.run(50)
    assert [status.compacted_entries for status in swarm.statuses()] == before, (
        "neither half has a majority"
    )
    swarm.heal()
    swarm.run(40)
    swarm.pause()
    swarm.settle(60)
    assert len({status.ledger for status in swarm.statuses()}) == 1
    assert swarm.status(0).entries == len(swarm.said), (
        "every node's sum includes the entries of both halves"
    )
    assert all(status.compacted_entries > 0 for status in swarm.statuses()), "compaction resumes"


@pytest.mark.long
def test_unusable_checkpoint_is_not_fetched_again() -> None:
    swarm = make_swarm(4)
    swarm.crash(3)
    swarm.run(40)
    swarm.restart(3, limits=LIMITS, batch_entries=32, batch_wait_s=1.0)
    swarm._adopt = lambda number, digest: swarm._job(
        number, 0.1, ev.Adopted((), "it isn't of our schema")
    )  # type: ignore[method-assign]
    swarm.run(40)
    digests = [effect.digest for _, _, effect in swarm.trace or () if isinstance(effect, fx.Adopt)]
    assert len(digests) == len(set(digests))
    assert 1 <= swarm.counts["Adopt"] <= 6
    swarm.run(30)
    assert swarm.status(3).own_steps > 0, "the node continues instead of waiting forever"


@pytest.mark.long
def test_full_disk_does_not_stop_training() -> None:
    """Writing and adopting a checkpoint are both retried until there is room."""
    limits = replace(LIMITS, away_s_max=20.0, checkpoint_retry_s=15.0)
    swarm = LedgerSwarm(
        {i: ledger_core(i, limits=limits, batch_entries=32, batch_wait_s=1.0) for i in range(4)}
    )
    swarm.join()
    compact = swarm._compact
    adopt = swarm._adopt
    full = {0}
    asked = [0] * 4

    def compacting(number: int, vector: Any, tail: Any) -> None:
        asked[number] += 1
        if number in full:
            swarm._job(number, 0.1, ev.Compacted(Digest(b""), 0, "no room"))
        else:
            compact(number, vector, tail)

    def adopting(number: int, digest: Digest) -> None:
        asked[number] += 1
        if number in full:
            swarm._job(number, 0.1, ev.Adopted((), "no room", again=True))
        else:
            adopt(number, digest)

    swarm._compact = compacting  # type: ignore[method-assign]
    swarm._adopt = adopting  # type: ignore[method-assign]

    swarm.run(10)
    swarm.part((0, 1, 2), (3,))
    full.add(3)
    before = asked[0]
    steps = swarm.status(0).own_steps
    swarm.run(90)
    assert 3 <= asked[0] - before <= 7, "every 15 s"
    assert swarm.status(0).own_steps > steps + 500, "training continues meanwhile"
    assert (swarm.status(0).compacted_entries, swarm.status(1).compacted_entries > 1000) == (
        0,
        True,
    )
    full.discard(0)
    swarm.run(20)
    assert swarm.status(0).compacted_entries > 1000
    swarm.heal()
    steps = swarm.status(3).own_steps
    swarm.run(40)
    assert asked[3] >= 1
    assert swarm.status(3).compacted_entries == 0
    assert swarm.status(3).own_steps > steps, (
        "a node that cannot adopt a checkpoint yet keeps training"
    )
    full.clear()
    swarm.run(40)
    assert all(status.compacted_entries > 1000 for status in swarm.statuses())
    swarm.pause()
    swarm.settle(60)
    assert swarm.status(0).entries == len(swarm.said), "nothing was lost"
    assert not any("TRANSFER_FAILED" in key for key in swarm.counts), (
        "no checkpoint was blamed for our disk"
    )


def test_abandons_unavailable_checkpoint_for_a_newer_one() -> None:
    """The sources create the next checkpoint, as happens while the link to them is down."""
    size = 3 * CHUNK_BYTES
    bench = Bench(scalars=ScalarsSettings("log"), models=False)
    bench.tick()
    bench.befriend(1, 2)

    def offered(name: str) -> None:
        for number in (1, 2):
            bench.say(
                number,
                VersionVector(
                    (AuthorSummary(bytes(range(20)), 256, 512, bytes(16)),), more=False, answer=True
                ),
            )
        for number in (1, 2):
            bench.say(number, LedgerCheckpointOffer(digest_of(name, size), size, 256))

    offered("old")
    bench.chunk(1, "old", 0, size)
    for number in (1, 2):
        bench.say(number, Gone(digest_of("old", size)))
    for _ in range(20):
        for number in (1, 2):
            bench.say(number, Ping(1))
        bench.wait(4.0)
        offered("new")
    assert any(
        want.digest == digest_of("new", size)
        for want in bench.said(1, bench.all)
        if isinstance(want, Want)
    )


def test_resumes_checkpoint_fetch_alongside_models_mode() -> None:
    """Both modes fetch blobs, and each resumes only its own fetches."""
    size = 3 * CHUNK_BYTES
    bench = Bench(scalars=ScalarsSettings("log"), models=True)
    bench.tick()
    bench.befriend(1)
    bench.say(
        1,
        VersionVector(
            (AuthorSummary(bytes(range(20)), 256, 512, bytes(16)),), more=False, answer=True
        ),
    )
    bench.say(1, LedgerCheckpointOffer(digest_of("cut", size), size, 256))
    bench.chunk(1, "cut", 0, size)
    bench.down(1)
    before = len(bench.all)
    bench.befriend(1)
    assert any(isinstance(status, Want) for status in bench.said(1, bench.all[before:])), (
        "only the missing chunks are fetched"
    )
    bench.chunk(1, "cut", 1, size)
    bench.chunk(1, "cut", 2, size)
    assert bench.ledger.checkpoints.wanted == digest_of("cut", size)


def offer_checkpoint(bench: Bench, name: str, size: int) -> None:
    """Peer 1 has compacted what the node lacks, and both peers have this checkpoint."""
    bench.say(
        1,
        VersionVector(
            (AuthorSummary(bytes(range(20)), 256, 512, bytes(16)),), more=False, answer=True
        ),
    )
    for number in (1, 2):
        bench.say(number, LedgerCheckpointOffer(digest_of(name, size), size, 256))


def test_partial_checkpoint_is_not_merged_as_a_model() -> None:
    """Offering a partly fetched checkpoint as a model must not cause an incomplete merge."""
    size = 3 * CHUNK_BYTES
    bench = Bench(scalars=ScalarsSettings("log"), size=size)
    bench.tick()
    bench.befriend(1, 2)
    offer_checkpoint(bench, "cut", size)
    bench.chunk(1, "cut", 0, size)
    bench.say(2, offer_of(2, 1, "cut", size=size))
    assert bench.gossip.models_ready == 0


def test_partial_model_is_not_adopted_as_a_checkpoint() -> None:
    """The reverse of the previous test."""
    size = 3 * CHUNK_BYTES
    bench = Bench(scalars=ScalarsSettings("log"), size=size)
    bench.tick()
    bench.befriend(1, 2)
    bench.say(1, offer_of(1, 1, "model", size=size))
    bench.chunk(1, "model", 0, size)
    offer_checkpoint(bench, "model", size)
    assert bench.ledger.checkpoints.wanted is None


@pytest.mark.long
def test_disk_from_before_last_compaction_causes_no_fork() -> None:
    """Peers hold the node's later entries, some of them in a checkpoint.

    The node signs nothing until it has fetched that checkpoint.
    """
    options = {"limits": LIMITS, "batch_entries": 32, "batch_wait_s": 1.0}
    swarm = make_swarm(4)
    swarm.run(20)
    disk = swarm.disks[3]
    old = replace(disk, batches=list(disk.batches))
    blobs = dict(swarm.blobs[3])
    vector = disk.vector
    while swarm.disks[3].vector == vector:
        swarm.run(0.5)
    swarm.run(3)
    swarm.crash(3)
    swarm.disks[3] = old
    swarm.blobs[3].update(blobs)
    swarm.restart(3, **options)
    swarm.run(40)
    swarm.pause()
    swarm.settle(60)
    assert not any("FORKED" in key for key in swarm.counts), swarm.counts


@pytest.mark.long
def test_checkpoint_fetch_may_take_over_an_hour() -> None:
    """32 MB take over an hour at 64 kbit/s, so a fetch that restarted hourly would never end."""
    data = bytes(130 * CHUNK_BYTES)
    tree = Tree.of(data)
    bench = Bench(scalars=ScalarsSettings("log"), models=False)
    bench.tick()
    bench.befriend(1)
    bench.say(
        1,
        VersionVector(
            (AuthorSummary(bytes(range(20)), 256, 512, bytes(16)),), more=False, answer=True
        ),
    )
    bench.say(1, LedgerCheckpointOffer(tree.digest, len(data), 256))
    for frame in blob_frames(tree.digest, data, tree, 0, 130):
        for _ in range(8):
            bench.wait(4.0)
            bench.say(1, Ping(1))
        bench.raw(1, frame)
        for _ in Bench.of(fx.Fingerprint, bench.last):
            bench.do(ev.Fingerprinted(bytes(16)))
    assert bench.ledger.checkpoints.wanted == tree.digest
