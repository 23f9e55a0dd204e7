"""A peer's checkpoint is fetched, inspected and adopted, and can be rolled back until it is
proven.
"""

import random
from collections.abc import Callable, Iterable
from dataclasses import replace
from itertools import pairwise
from typing import Any

import pytest

from p2pnode.protocols.api import effects as fx
from p2pnode.protocols.api import events as ev
from p2pnode.protocols.api.effects import ReportKind
from p2pnode.protocols.api.jobs import Verdict
from p2pnode.protocols.ledger.settings import ScalarsSettings
from p2pnode.protocols.replication.adoption import PROBATION_ROUNDS
from p2pnode.protocols.replication.messages import (
    LedgerCheckpointOffer,
    LedgerCheckpointRequest,
    VectorKind,
    VectorTotals,
    VersionVector,
)
from p2pnode.protocols.rounds.status import HoldReason
from p2pnode.protocols.transfer.blob_server import blob_frames
from p2pnode.protocols.wire.codec import encode
from p2pnode.protocols.wire.entries import AuthorSummary, PrefixHash
from p2pnode.protocols.wire.identity import PeerId, peer_from_text, peer_text
from p2pnode.protocols.wire.limits import LAPTOP
from p2pnode.protocols.wire.merkle import CHUNK_BYTES, Digest, Tree
from p2pnode.protocols.wire.messages import Gone, Message, Ping, Want
from tests.support.core import Bench, digest_of, identity, ledger_mode, log_of, offer_of, roster_of
from tests.support.core_tables import check_tables
from tests.support.fake_ledgers import (
    OFTEN_COMPACTING,
    TINY,
    LedgerNode,
    Trainer,
    ledger_swarm,
    mute,
)
from tests.support.swarm import Swarm

SPARSE = OFTEN_COMPACTING["sparse"]
SIZE = 3 * CHUNK_BYTES
HUGE_WORK = VersionVector((), VectorKind.FINAL, VectorTotals(0, 1 << 40, b"d" * 16))
LOSER = 2
HONEST = range(3)
ATTACKER = 3


def after_a_split(verdict: Verdict, **options: Any) -> Swarm:
    """Return a swarm in which `LOSER` is about to inspect a checkpoint with this verdict."""
    swarm = ledger_swarm(3, **SPARSE | options)
    swarm[LOSER].trainer.verdict = verdict
    swarm.run(2)
    swarm.partition((0, 1), (LOSER,))
    swarm.run(25)
    swarm.meet(LOSER, 0, 1)
    return swarm


def on_probation(swarm: Swarm) -> PeerId:
    """Wait until `LOSER` has adopted a checkpoint on probation. Return its source."""
    swarm.run_until(lambda: swarm[LOSER].status.on_probation, 30, step_s=0.1)
    (source,) = map(peer_from_text, swarm[LOSER].status.on_probation)
    return source


def saved_entries(swarm: Swarm) -> int:
    return len(swarm[LOSER].disk.checkpoint.sum)


# --- verdicts -------------------------------------------------------------------------------------


@pytest.mark.long
def test_source_of_a_bad_checkpoint_is_distrusted_with_backoff() -> None:
    retry_s = 10.0
    swarm = after_a_split(Verdict.BAD, limits=replace(SPARSE["limits"], checkpoint_retry_s=retry_s))
    own_steps = swarm[LOSER].status.own_steps
    swarm.run(130)
    for source in (0, 1):
        times = [
            time
            for time, _, effect in swarm.history
            if isinstance(effect, fx.Report)
            and (effect.kind, effect.peer)
            == (ReportKind.CHECKPOINT_REJECTED, identity(source).peer)
        ]
        assert len(times) >= 3
        for failures, (earlier, later) in enumerate(pairwise(times)):
            assert later - earlier >= retry_s * 2**failures
    assert not swarm.effects(fx.Adopt)
    assert swarm[LOSER].status.distrusted
    assert swarm[LOSER].status.own_steps >= own_steps + 250, "the node keeps publishing"
    swarm[LOSER].trainer.verdict = Verdict.GOOD
    swarm.converge(200)


def test_good_checkpoint_is_adopted_without_a_write() -> None:
    swarm = after_a_split(Verdict.GOOD)
    swarm.converge()
    (job,) = swarm.effects(fx.Adopt)
    assert not job.probation_rounds
    assert not swarm.effects(fx.SaveSum, LOSER)
    assert len(swarm[LOSER].blobs) == 1, "the fetched checkpoint has been released"


def test_nothing_is_saved_stored_or_served_on_probation() -> None:
    swarm = after_a_split(Verdict.SUSPECT)
    source = on_probation(swarm)
    assert 0 < saved_entries(swarm) < swarm[LOSER].status.entries, "its own sum was saved first"
    began = swarm.now
    swarm.history.clear()
    swarm[LOSER].save()
    swarm.post(LOSER, ev.Frame(source, encode(LedgerCheckpointRequest(0))))
    swarm.run(10)
    assert swarm[LOSER].status.participants == 3
    assert not swarm.effects(fx.SaveSum | fx.AppendLedger | fx.TrimLedger, LOSER, since=began)
    sent = [effect.data[1] for effect in swarm.effects(fx.Send)]
    assert LedgerCheckpointOffer.TYPE not in sent
    assert ledger_mode(swarm[LOSER].core).entries() is None

    swarm[LOSER].trainer.probation = Verdict.GOOD
    swarm.run(2)
    (report,) = swarm.reports(ReportKind.CHECKPOINT_PROVEN)
    assert report.authors == (source,)
    assert not swarm[LOSER].status.on_probation
    assert saved_entries(swarm) >= swarm[0].status.entries - 20
    assert swarm.effects(fx.AppendLedger, LOSER, since=began)
    swarm.converge()


def test_failed_probation_rolls_back_and_makes_the_next_one_longer() -> None:
    swarm = after_a_split(Verdict.SUSPECT)
    source = on_probation(swarm)
    swarm.run(3)
    swarm[LOSER].trainer.probation = Verdict.BAD
    swarm.run_until(lambda: swarm.reports(ReportKind.ROLLED_BACK), 2, step_s=0.01)
    assert swarm[LOSER].trainer.sum.keys() >= swarm[LOSER].disk.checkpoint.sum.keys()
    status = swarm[LOSER].status
    assert (status.entries, status.on_probation) == (saved_entries(swarm), ())
    assert status.distrusted == (peer_text(source),)
    assert swarm.reports(ReportKind.ROLLED_BACK)[0].authors == (source,)

    swarm[LOSER].trainer.probation = None
    assert on_probation(swarm) != source
    rounds = [job.probation_rounds for job in swarm.effects(fx.Adopt)]
    assert rounds == [PROBATION_ROUNDS, 2 * PROBATION_ROUNDS]
    swarm[LOSER].trainer.probation = Verdict.GOOD
    swarm.run_until(lambda: not swarm[LOSER].status.on_probation, 5)
    swarm.converge()


@pytest.mark.parametrize("reason", list(ev.PauseReason))
def test_only_an_idle_node_wakes_for_a_probation(reason: ev.PauseReason) -> None:
    swarm = after_a_split(Verdict.SUSPECT)
    swarm.post(LOSER, ev.Pause(True, reason))
    on_probation(swarm)
    swarm[LOSER].trainer.probation = Verdict.GOOD
    swarm.run(10)
    status = swarm[LOSER].status
    is_idle = reason is ev.PauseReason.IDLE  # It then goes on training, because its peers do.
    assert bool(status.on_probation) == status.paused == (not is_idle)


def creator_after_a_split() -> Swarm:
    nodes = [LedgerNode(roster=roster_of(1, 2), **SPARSE) for _ in range(3)]
    swarm = Swarm.started(nodes, joins=False)
    swarm.partition((0,), (1, 2))
    swarm.join(1, 2)
    swarm.run(25)
    swarm.meet(0, 1)
    return swarm


def test_ban_of_the_source_rolls_back() -> None:
    """The creator of the swarm adopts a checkpoint of two members, and then bans them."""
    swarm = creator_after_a_split()
    swarm[0].trainer.verdict = Verdict.SUSPECT
    swarm.run_until(lambda: swarm[0].status.on_probation, 30)
    swarm.run(2)
    for number in (1, 2):
        swarm.post(0, ev.BanPeer(identity(number).peer, b"next key"))
    swarm.run(2)
    assert len(swarm.reports(ReportKind.ROLLED_BACK, 0)) == 1
    assert swarm[0].ledger.authors == {identity(0).peer}
    assert swarm[0].status.entries > len(swarm[0].disk.checkpoint.sum) > 0


def test_checkpoint_is_dropped_if_its_source_is_banned_during_the_inspection() -> None:
    swarm = creator_after_a_split()
    swarm.run_until(lambda: swarm.effects(fx.Inspect, 0), 30, step_s=0.02)
    for number in (1, 2):
        swarm.post(0, ev.BanPeer(identity(number).peer, b"next key"))
    swarm.run(2)
    assert not swarm.effects(fx.Adopt)
    assert swarm.reports(ReportKind.CHECKPOINT_REJECTED, 0)


@pytest.mark.long
def test_no_probation_without_a_saved_sum_to_return_to() -> None:
    swarm = after_a_split(Verdict.SUSPECT)
    swarm[LOSER].is_disk_full = True
    swarm.run(15)
    assert swarm.effects(fx.SaveSum, LOSER)
    assert not swarm.effects(fx.Adopt)
    assert swarm.reports(ReportKind.CHECKPOINT_REJECTED, LOSER)
    swarm[LOSER].is_disk_full = False
    swarm[LOSER].trainer.probation = Verdict.GOOD
    swarm.run_until(lambda: swarm.reports(ReportKind.CHECKPOINT_PROVEN), 120)
    swarm.converge()


def test_rollback_to_an_empty_ledger_is_not_a_divergence() -> None:
    """Regression test: its digest is zero, like that of a peer that has not hashed its sum yet."""
    swarm = ledger_swarm(2, **SPARSE)
    swarm.run(25)
    swarm.post(0, ev.Pause(True))
    swarm[0].trainer.crashes_in = fx.Apply
    swarm.run(2)
    assert swarm.reports(ReportKind.ROLLED_BACK)
    swarm.stop(1)
    swarm.start(1)
    swarm.run(2)
    assert not swarm.reports(ReportKind.DIVERGED)


def test_logs_begun_after_rollbacks_fill_no_table() -> None:
    limits = replace(SPARSE["limits"], ledger_logs_max=8)
    swarm = ledger_swarm(2, **SPARSE | {"limits": limits})
    swarm.run(1)
    swarm.pause_all()
    swarm.run(1)
    mode = ledger_mode(swarm[0].core)
    for _ in range(limits.ledger_logs_max + 1):
        mode.ledger.begin_log()
        mode.replicator.broadcast.push_own_log_to_all()
    swarm.run(1)
    check_tables(swarm[0].core)


def test_restart_on_probation_returns_to_the_previous_sum() -> None:
    swarm = after_a_split(Verdict.SUSPECT)
    on_probation(swarm)
    swarm.run(5)
    swarm.stop(LOSER)
    swarm.start(LOSER)
    assert swarm[LOSER].status.entries == saved_entries(swarm)
    swarm.converge()


@pytest.mark.long
@pytest.mark.parametrize(
    "kind", [fx.TakeSteps, fx.Apply, fx.Fingerprint, fx.SaveSum, fx.Inspect, fx.Adopt]
)
def test_converges_after_any_job_is_answered_with_rolled_back(kind: type) -> None:
    swarm = after_a_split(Verdict.SUSPECT, limits=replace(SPARSE["limits"], fingerprint_s=5.0))
    swarm[LOSER].trainer.crashes_in = kind
    swarm[LOSER].trainer.probation = Verdict.GOOD
    swarm.run_until(lambda: swarm.reports(ReportKind.ROLLED_BACK, LOSER), 30)
    swarm.converge()
    assert not swarm[LOSER].status.distrusted, "no peer is blamed for the crash"
    assert len(swarm[LOSER].blobs) <= 2, "no fetched checkpoint is left behind"


def test_crash_of_the_source_while_it_saves_only_delays_the_adoption() -> None:
    swarm = after_a_split(Verdict.GOOD)
    swarm[0].trainer.crashes_in = fx.SaveSum
    swarm[1].trainer.crashes_in = fx.SaveSum
    swarm.converge(120)
    assert swarm.reports(ReportKind.ROLLED_BACK)


def test_new_trainer_can_rebuild_the_sum_until_entries_above_the_checkpoint_are_compacted() -> None:
    swarm = ledger_swarm(2, **SPARSE)
    swarm.run(3)
    swarm[0].save()
    swarm.run(3)
    mode = ledger_mode(swarm[0].core)
    rebuilt = Trainer(swarm[0].disk.checkpoint, TINY.entry_bytes)
    swarm.converge()
    for entries in mode.entries():
        rebuilt.add(entries)
    assert rebuilt.sum == swarm[0].trainer.sum
    swarm.pause_all(False)
    swarm.run_until(lambda: swarm[0].status.compactions, 30)
    assert mode.entries() is None


def test_new_trainer_gets_no_pending_entries() -> None:
    """A `SaveSum` goes before they are applied, and its version vector would not list them."""
    swarm = ledger_swarm(2, **SPARSE)
    swarm[0].trainer.slowness = 100  # Entries arrive during its rounds.
    swarm.run_until(lambda: swarm[0].status.pending, 30)
    status = swarm[0].status
    ranges = ledger_mode(swarm[0].core).entries()
    num_entries = sum(len(entries.codes) for entries in ranges) // TINY.entry_bytes
    assert num_entries == status.entries - status.pending


# --- fetching -------------------------------------------------------------------------------------


def newcomer(*peers: int, **options: Any) -> Bench:
    bench = Bench(**{"scalars": ScalarsSettings(), "models": False} | options)
    bench.befriend(*peers)
    return bench


def offer(bench: Bench, peer: int, name: str) -> None:
    """Have a peer with more work offer a checkpoint."""
    bench.say(peer, HUGE_WORK)
    bench.say(peer, LedgerCheckpointOffer(digest_of(name, SIZE), SIZE))
    finish_jobs(bench)


def finish_jobs(bench: Bench) -> None:
    """End the running round or hash, if there is one."""
    match bench.ledger.jobs._job:
        case fx.TakeSteps(first):
            bench.do(ev.StepsTaken(first, b"", 1.0))
        case fx.Fingerprint():
            bench.do(ev.Fingerprinted(bytes(16)))


def wanted(bench: Bench, peer: int) -> set[Digest]:
    return {message.digest for message in bench.sent(Want, peer, bench.all)}


def fetch(bench: Bench, peer: int, name: str) -> None:
    offer(bench, peer, name)
    for index in range(3):
        bench.chunk(peer, name, index, SIZE)
    finish_jobs(bench)
    assert fx.Inspect(digest_of(name, SIZE)) in bench.all


def test_unrequested_or_oversized_checkpoint_is_not_fetched() -> None:
    bench = newcomer(1, 2)
    bench.say(1, LedgerCheckpointOffer(digest_of("unrequested", SIZE), SIZE))
    bench.say(2, HUGE_WORK)
    bench.say(2, LedgerCheckpointOffer(digest_of("huge"), LAPTOP.model_bytes_max + 1))
    assert not wanted(bench, 1) | wanted(bench, 2)
    assert bench.ledger.status().distrusted == (peer_text(identity(2).peer),)


def test_checkpoint_with_a_malformed_vector_is_rejected() -> None:
    bench = newcomer(1)
    fetch(bench, 1, "twice")
    bench.do(ev.Inspected((PrefixHash(log_of(1), 5, bytes(32)),) * 2, Verdict.GOOD))
    assert not bench.of(fx.Adopt, bench.all)
    assert fx.Discard(digest_of("twice", SIZE)) in bench.last
    assert bench.ledger.status().distrusted == (peer_text(identity(1).peer),)


def test_abandons_an_unavailable_checkpoint_for_a_newer_one() -> None:
    """The source has written the next checkpoint, as happens while the link to it is down."""
    bench = newcomer(1)
    offer(bench, 1, "old")
    bench.chunk(1, "old", 0, SIZE)
    bench.say(1, Gone(digest_of("old", SIZE)))
    for _ in range(3):
        bench.wait(4.0)
        offer(bench, 1, "new")
    assert digest_of("new", SIZE) in wanted(bench, 1)


def test_abandons_a_source_whose_link_keeps_breaking() -> None:
    """Regression test: once that source's quota was used up, the fetch stayed parked for hours."""
    bench = newcomer(1, 2)
    offer(bench, 1, "flaky")
    for _ in range(10):
        bench.down(1)
        bench.befriend(1)
    for _ in range(3):
        bench.say(1, Ping(1))
        bench.wait(4.0)
        offer(bench, 2, "steady")
    assert wanted(bench, 2) == {digest_of("steady", SIZE)}


def test_does_not_resume_a_fetch_from_a_peer_that_has_just_gone() -> None:
    """Regression test: a local event resumed it, and the requests then had to time out."""
    bench = newcomer(1, 2)
    offer(bench, 1, "cut")
    bench.chunk(1, "cut", 0, SIZE)
    bench.down(1)
    bench.do(ev.ModelImproving(True))
    assert not bench.ledger.replicator.adoption.is_under_way


def test_resumes_a_fetch_alongside_models_mode() -> None:
    """Both modes fetch blobs, and each resumes only its own fetches."""
    bench = newcomer(1, models=True)
    offer(bench, 1, "cut")
    bench.chunk(1, "cut", 0, SIZE)
    bench.down(1)
    bench.all.clear()
    bench.befriend(1)
    wants = bench.sent(Want, 1, bench.all)
    assert [want.first for want in wants] == [1], "only the missing chunks are fetched"
    for index in (1, 2):
        bench.chunk(1, "cut", index, SIZE)
    finish_jobs(bench)
    assert fx.Inspect(digest_of("cut", SIZE)) in bench.all


def test_partial_checkpoint_is_not_merged_as_a_model() -> None:
    bench = newcomer(1, 2, models=True, size=SIZE)
    offer(bench, 1, "cut")
    bench.chunk(1, "cut", 0, SIZE)
    assert bench.of(fx.WriteChunk, bench.last)
    bench.say(2, offer_of(2, 1, "cut", size=SIZE))
    assert bench.gossip.models_ready == 0


def test_partial_model_is_not_inspected_as_a_checkpoint() -> None:
    bench = newcomer(1, 2, models=True, size=SIZE)
    bench.tick()
    bench.say(1, offer_of(1, 1, "model", size=SIZE))
    bench.chunk(1, "model", 0, SIZE)
    assert bench.of(fx.WriteChunk, bench.last)
    offer(bench, 2, "model")
    assert not bench.ledger.replicator.adoption.is_busy


@pytest.mark.long
def test_fetch_may_take_over_an_hour() -> None:
    """32 MB take over an hour at 64 kbit/s, so a fetch that restarted hourly would never end."""
    data = bytes(130 * CHUNK_BYTES)
    tree = Tree.of(data)
    bench = newcomer(1)
    bench.say(1, HUGE_WORK)
    bench.say(1, LedgerCheckpointOffer(tree.digest, len(data)))
    for frame in blob_frames(tree.digest, data, tree, 0, 130):
        for _ in range(8):
            bench.wait(4.0)
            bench.say(1, Ping(1))
        finish_jobs(bench)
        bench.raw(1, frame)
    assert fx.Inspect(tree.digest) in bench.all


def test_source_that_serves_slowly_yields_its_turn_to_another() -> None:
    data = bytes(130 * CHUNK_BYTES)
    tree = Tree.of(data)
    bench = newcomer(1, 2)
    bench.say(1, HUGE_WORK)
    bench.say(1, LedgerCheckpointOffer(tree.digest, len(data)))
    for frame in blob_frames(tree.digest, data, tree, 0, 20):
        assert not wanted(bench, 2) or bench.now > LAPTOP.offer_age_s_max
        for _ in range(8):
            bench.wait(4.0)
            bench.say(1, Ping(1))
            offer(bench, 2, "steady")
        if not wanted(bench, 2):
            bench.raw(1, frame)
    assert wanted(bench, 2) == {digest_of("steady", SIZE)}


def test_newcomer_trains_if_its_source_disappears_during_the_fetch() -> None:
    """Regression test: it waited for the parked fetch for six hours."""
    bench = newcomer(1)
    offer(bench, 1, "cut")
    bench.chunk(1, "cut", 0, SIZE)
    assert bench.ledger.status().held_back is HoldReason.CATCHING_UP
    bench.down(1)
    bench.wait(LAPTOP.lag_s_max)
    assert bench.ledger.status().held_back is None


def test_fetch_does_not_hold_back_a_newcomer_that_agrees_with_another_peer() -> None:
    """Regression test: a malicious source could block it for six hours, by serving slowly."""
    bench = newcomer(1, 2)
    offer(bench, 1, "slow")
    for second in range(0, int(LAPTOP.lag_s_max) + 4, 4):
        bench.wait(4.0)
        bench.say(1, Ping(1))
        bench.say(2, Ping(1))
        if second == 40:
            bench.chunk(1, "slow", 0, SIZE)
    assert bench.ledger.status().held_back is HoldReason.CATCHING_UP
    bench.say(2, VersionVector((), VectorKind.AGREE))
    assert bench.ledger.replicator.adoption.is_busy
    assert bench.ledger.status().held_back is None


# --- a malicious peer -----------------------------------------------------------------------------


def attack(swarm: Swarm, messages: Callable[[], Iterable[Message]], *, per_s: int) -> None:
    """Have the attacker send messages to all other nodes from now on."""

    def send() -> None:
        for message in messages():
            for number in HONEST:
                swarm.inject(ATTACKER, number, message)

    send()
    swarm.every(1 / per_s, send)


def split_under_attack(**limits: Any) -> Swarm:
    """Return a swarm in which node 2 has been apart from nodes 0 and 1, and node 3 attacks."""
    swarm = ledger_swarm(4, **SPARSE | {"limits": replace(SPARSE["limits"], **limits)})
    mute(swarm, ATTACKER, Gone)
    swarm.post(ATTACKER, ev.Pause(True))
    swarm.run(2)
    swarm.partition((0, 1), (LOSER, 3))
    swarm.run(25)
    return swarm


def assert_survives(swarm: Swarm, seconds: int, *, rate_min: float = 0.9) -> None:
    """Assert that the honest nodes keep publishing, and converge while the attack lasts."""
    began = swarm.now
    before = swarm[0].status.own_steps
    swarm.run(10)
    swarm.meet(LOSER, 0, 1)
    swarm.meet(3, 0, 1)
    swarm.run_until(lambda: swarm[LOSER].status.adoptions > 0, seconds - 10)
    swarm.run_until(
        lambda: all(status.participants == 3 for status in swarm.statuses(HONEST)),
        began + seconds - swarm.now,
    )
    assert swarm[0].status.own_steps - before >= rate_min * (swarm.now - began) / SPARSE["cycle_s"]
    assert [status.adoptions for status in swarm.statuses(HONEST)] == [0, 0, 1]
    assert swarm[LOSER].status.held_back is None


def test_peer_that_claims_huge_work_and_never_offers_stops_nobody() -> None:
    swarm = split_under_attack()
    attack(swarm, lambda: [HUGE_WORK], per_s=1)
    assert_survives(swarm, 40)


@pytest.mark.parametrize("withdraws", [True, pytest.param(False, marks=pytest.mark.long)])
def test_peer_that_keeps_offering_and_never_serves_stops_nobody(withdraws: bool) -> None:
    """Regression test: its next offer always came before that of an honest peer."""
    digest = digest_of("never served")
    messages = [HUGE_WORK, LedgerCheckpointOffer(digest, SIZE)]
    if withdraws:
        messages.insert(0, Gone(digest))
    seconds = 40 if withdraws else 200
    swarm = split_under_attack()
    attack(swarm, lambda: messages, per_s=5)
    # Rounds get longer while a neighbor waits for its checkpoint.
    assert_survives(swarm, seconds, rate_min=0.9 if withdraws else 0.2)


@pytest.mark.long
def test_flood_of_comparisons_stops_nobody_and_fills_no_table() -> None:
    """The swarm checks the tables. The flood stays below the link's rate limit."""
    draw = random.Random(0)

    def comparison() -> list[Message]:
        tags = sorted(draw.randbytes(20) for _ in range(10))
        rows = tuple(AuthorSummary(tag, draw.randrange(2), 1 << 40, bytes(16)) for tag in tags)
        totals = VectorTotals(len(rows), 1 << 50, draw.randbytes(16))
        kind = draw.choice(list(VectorKind))
        is_last = kind >= VectorKind.OPEN and draw.random() < 0.9
        return [VersionVector(rows, kind, totals if is_last else None)]

    swarm = split_under_attack(ledger_logs_max=64)
    attack(swarm, comparison, per_s=30)
    assert_survives(swarm, 40)
