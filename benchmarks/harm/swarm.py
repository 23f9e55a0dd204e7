"""Run one cell of the matrix for one seed. An update reaches all peers before their next job."""

from __future__ import annotations

import heapq
from collections.abc import Sequence
from dataclasses import dataclass, field
from statistics import fmean

import numpy as np

from benchmarks.harm import tasks
from benchmarks.harm.members import Daemon, Kind, Loop, Member, accuracy, local_steps
from benchmarks.harm.situations import (
    BURST_UPDATES,
    CULPRITS,
    DATA_FAULTS,
    HONEST_SWARMS,
    INCIDENT_STEP,
    STEPS,
    Fault,
    with_fault,
)
from benchmarks.harm.tasks import Site
from p2pnode.protocols.api.jobs import Apply, TrainedLocally, TrainLocally
from p2pnode.protocols.sparse.code import SparseCode, UpdateHeader
from p2pnode.protocols.sparse.scales import SHIFT_MAX, Scale
from p2pnode.protocols.wire.entries import EntryRange
from p2pnode.protocols.wire.identity import LogId, PeerId, author_of, log_id

NO_FAULT = "without the culprit"
SILENT_STEPS_MAX = 60  # Then a peer no longer counts as an author, as in `Participants`.


@dataclass(frozen=True, slots=True, kw_only=True)
class Result:
    """What happened in one run. Accuracies are means over the members in question.

    Attributes:
        row: A `Fault`, `NO_FAULT`, or a key of `HONEST_SWARMS`.
        members: Their number, including the culprits, even if these are left out.
        honest: The accuracy of the honest members' final models. In an honest swarm, that of the
            shared model.
        alone: The accuracy that the members of an honest swarm, or else the culprits with faulty
            data, reach alone.
        odd: The accuracy of the final models of culprits with faulty data.
        false_alarms: Honest members that have ever ignored another honest member.
        warned: Honest members that have ever been warned about the shared model.
        detected_at: The first step at which a culprit was ignored, or began to train alone.
    """

    kind: str
    row: str
    members: int
    seed: int
    honest: float
    alone: float | None = None
    odd: float | None = None
    false_alarms: int = 0
    warned: int = 0
    detected_at: int | None = None


@dataclass(slots=True)
class _Observations:
    """Who ignored whom. Members are given by their index."""

    culprits: frozenset[int] = frozenset()
    accusers: set[int] = field(default_factory=set)
    warned: set[int] = field(default_factory=set)
    detected_at: int | None = None

    def record(self, index: int, result: TrainedLocally) -> None:
        ignored = {author[0] for author in result.ignored.members} if result.ignored else set()
        is_honest = index not in self.culprits
        if is_honest and ignored - self.culprits:
            self.accusers.add(index)
        if is_honest and result.warning is not None:
            self.warned.add(index)
        if self.detected_at is None and (ignored & self.culprits if is_honest else ignored):
            self.detected_at = result.steps


def run_honest(kind: Kind, row: str, seed: int) -> Result:
    """Run one of `HONEST_SWARMS`."""
    situation = HONEST_SWARMS[row]
    sites = situation.sites(seed)
    members = [_make_member(kind, site, index, seed) for index, site in enumerate(sites)]
    seen = _Observations()
    _train(members, situation.steps, seen)
    return Result(
        kind=kind,
        row=row,
        members=len(members),
        seed=seed,
        honest=fmean(member.shared_accuracy() for member in members),
        alone=fmean(_alone(site, situation.steps, seed) for site in situation.sites(seed)),
        false_alarms=len(seen.accusers),
        warned=len(seen.warned),
    )


def run_with_culprits(kind: Kind, fault: Fault | None, count: int, seed: int) -> Result:
    """Run `count` members, of which the last have a fault. Without one, they are left out."""
    honest = count - CULPRITS[count]
    sites = tasks.images(count, seed)
    members = [_make_member(kind, sites[index], index, seed) for index in range(honest)]
    for index in range(honest, count):
        if fault is not None:
            site = with_fault(sites[index], fault)
            members.append(_make_member(kind, site, index, seed, fault))
    seen = _Observations(frozenset(range(honest, count)))
    _train(members, STEPS, seen, has_burst=fault is Fault.BURST)

    odd = None
    alone = None
    if fault in DATA_FAULTS:
        odd = fmean(member.final_accuracy() for member in members[honest:])
        fresh = [with_fault(site, fault) for site in tasks.images(count, seed)[honest:]]
        alone = fmean(_alone(site, STEPS, seed) for site in fresh)
    return Result(
        kind=kind,
        row=fault or NO_FAULT,
        members=count,
        seed=seed,
        honest=fmean(member.final_accuracy() for member in members[:honest]),
        alone=alone,
        odd=odd,
        false_alarms=len(seen.accusers),
        warned=len(seen.warned),
        detected_at=seen.detected_at,
    )


def _make_member(
    kind: Kind, site: Site, index: int, seed: int, fault: Fault | None = None
) -> Member:
    """An attacker needs no loop, and only a loop can load a checkpoint."""
    log = log_id(PeerId(bytes([index]) * 32), 0)
    seed = 100 * seed + index
    is_attacker = fault is Fault.NEGATED_UPDATES
    is_stale = fault is Fault.STALE_CHECKPOINT
    if is_attacker or (kind is Kind.DAEMON and not is_stale):
        return Daemon(site, log, seed, is_attacker=is_attacker)
    return Loop(site, log, seed, evaluates=kind is Kind.EVALUATING_LOOP, loads_checkpoint=is_stale)


def _train(
    members: Sequence[Member], steps: int, seen: _Observations, *, has_burst: bool = False
) -> None:
    """Give the next job to the member that is furthest behind in virtual time."""
    inboxes: list[list[EntryRange]] = [[] for _ in members]
    authors = [author_of(member.learner.model.log) for member in members]
    published_at = [0.0] * len(members)
    queue = [(0.0, index) for index in range(len(members))]
    while queue:
        now, index = heapq.heappop(queue)
        member = members[index]
        model = member.learner.model
        member.learner.answer(Apply(tuple(inboxes[index])))
        inboxes[index] = []
        first = model.counts.get(model.log, 0)
        peers = tuple(
            authors[other]
            for other, peer in enumerate(members)
            if other != index and now - published_at[other] < SILENT_STEPS_MAX / peer.site.speed
        )
        job = TrainLocally(first, model.code.slices, authors=1 + len(peers), peers=peers)
        result: TrainedLocally = member.learner.answer(job)
        seen.record(index, result)

        entries = [EntryRange(model.log, first, result.codes)] if result.codes else []
        now = result.steps / member.site.speed
        if entries:
            published_at[index] = now
        if has_burst and index in seen.culprits and now >= INCIDENT_STEP:
            entries.append(_burst(model.code, model.log, model.counts.get(model.log, 0)))
        elif now < steps or result.is_partial:
            heapq.heappush(queue, (now, index))
        for other, inbox in enumerate(inboxes):
            inbox += entries if other != index else ()
    for member, inbox in zip(members, inboxes, strict=True):
        member.learner.answer(Apply(tuple(inbox)))


def _burst(code: SparseCode, log: LogId, first: int) -> EntryRange:
    """Return many updates with the largest values, whose scale grows as fast as is allowed."""
    shifts = (min(SHIFT_MAX, 1 + update) for update in range(BURST_UPDATES))
    updates = (worst_update(code, shift=shift, seed=log[0]) for shift in shifts)
    return EntryRange(log, first, b"".join(updates))


def worst_update(code: SparseCode, *, shift: int, seed: int) -> bytes:
    """Return an update with the largest values of a scale, at random places with random signs."""
    ratio = code.default_compression_ratio
    shape = (code.blocks, code.kept(ratio))
    rng = np.random.default_rng(seed)
    # The last block is shorter than the others, by less than their number.
    choices = [
        rng.choice(code.block - code.blocks, shape[1], replace=False) for _ in range(shape[0])
    ]
    top = np.full(code.blocks, code.levels(ratio) - 1)
    flags = np.ones(shape, np.int64), rng.integers(2, size=shape)
    entry = code.entry(UpdateHeader(compression_ratio=ratio), np.sort(choices), top, top, *flags)
    return code.with_scales(entry, [[Scale(0, shift)] if shift else []]) * code.slices


def _alone(site: Site, steps: int, seed: int) -> float:
    local_steps(site, seed).learn(round(steps * site.speed), 0)
    return accuracy(site.task.model, site.test_data)
