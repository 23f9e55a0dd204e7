"""A simulated node: the driver of one real core.

Like the daemon's driver, it holds the blobs, the job in progress, the checkpoints and the timer. It
executes every effect in virtual time, and passes only bytes to other nodes. It uses only the core's
public interface.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial

from p2pnode.errors import ConfigError
from p2pnode.protocols.api.effects import (
    Adopt,
    AppendLedger,
    Apply,
    Dial,
    Discard,
    Effect,
    Fingerprint,
    Hangup,
    Inspect,
    Merge,
    MergeInput,
    Report,
    RollBack,
    SaveSum,
    Send,
    SendBlob,
    StoreRecord,
    Train,
    TrainLocally,
    TrimLedger,
    WriteChunk,
)
from p2pnode.protocols.api.events import Event, Leave, Merged, Pause, SaveRequested, Tick, Trained
from p2pnode.protocols.api.jobs import LedgerJob, TrainedLocally
from p2pnode.protocols.api.saved_state import encode_saved_state
from p2pnode.protocols.core.core import Core
from p2pnode.protocols.core.status import CoreStatus
from p2pnode.protocols.encoding.tensors import State
from p2pnode.protocols.ledger.status import LedgerStatus
from p2pnode.protocols.transfer.blob_server import blob_frames
from p2pnode.protocols.wire.codec import encode
from p2pnode.protocols.wire.identity import PeerId
from p2pnode.protocols.wire.limits import Limits
from p2pnode.protocols.wire.merkle import Digest, Tree
from p2pnode.protocols.wire.messages import Gone
from p2pnode.simulations.environment.blobs import BlobCache, PartialBlob, SimulatedBlob
from p2pnode.simulations.environment.disk import SimulatedCheckpoint, SimulatedDisk
from p2pnode.simulations.environment.network import SimulatedNetwork
from p2pnode.simulations.environment.world import World
from p2pnode.simulations.scenarios.scenario import Scenario
from p2pnode.simulations.swarm.checks import Checks
from p2pnode.simulations.swarm.ledger_checks import LedgerChecks
from p2pnode.simulations.swarm.publishing_check import PublishingCheck
from p2pnode.simulations.training.distributed import Trainers
from p2pnode.simulations.training.learners import Learners
from p2pnode.simulations.training.ledger_jobs import SimulatedLedgerJobs
from p2pnode.simulations.violations import ViolationKind

TICKS_AT_ONCE_MAX = 1000  # More ticks at one instant mean that the core's deadline is stuck.


@dataclass(frozen=True, slots=True, kw_only=True)
class Environment:
    """The objects that all nodes share."""

    scenario: Scenario
    world: World
    network: SimulatedNetwork
    learners: Learners
    trainers: Trainers
    checks: Checks
    blob_cache: BlobCache
    limits: Limits


@dataclass(frozen=True, slots=True)
class LedgerObservers:
    """The checks that observe the jobs of all nodes in a ledger mode."""

    ledgers: LedgerChecks
    publishing: PublishingCheck


# A core's `handle` method, or a Byzantine wrapper around it.
Handler = Callable[[Event, float], list[Effect]]


class SimulatedNode:
    """The driver of one core, from one start until it stops.

    Args:
        index: The node's number, which is also the index of its model among all nodes' models.
        peer: Its peer id.
        environment: The objects that all nodes share.
        pace: Returns the duration of a number of local steps.
        disk: Its disk, with the writes of earlier incarnations.
        observers: Only in the ledger modes.
    """

    def __init__(
        self,
        index: int,
        peer: PeerId,
        environment: Environment,
        pace: Callable[[int], float],
        disk: SimulatedDisk,
        observers: LedgerObservers | None = None,
    ) -> None:
        self.index = index
        self.peer = peer
        self.alive = True
        self.disk = disk
        self.started_at = environment.world.now
        self._environment = environment
        self._world = environment.world
        self._pace = pace
        self._blobs: dict[Digest, SimulatedBlob] = {}
        self._partials = disk.partials = dict(disk.partials)
        self._observers = observers
        self._job: Callable[[], Event] | None = None  # Runs the current job.
        self._ledger_job: LedgerJob | None = None  # The same job, in the ledger modes.
        self._deferred_events: list[Event] | None = None  # Not None while paused.
        self.steps_done = 0  # Since the last start.
        self.steps_max = math.inf  # Then its privacy budget is spent, and a ledger pauses.
        self._next_tick_at = math.inf
        self._ticked_at = -1.0
        self._ticks = 0
        self._presented = self._store_model(environment.trainers.model(index))
        self._is_merged = False
        self.ledger_jobs: SimulatedLedgerJobs | None = None  # Only in the ledger modes.
        self.core: Core
        self._handle: Handler
        self.honest = True

    def start(self, core: Core, byzantine_handler: Handler | None = None) -> None:
        """Start with this core, and tick it at once."""
        self.core = core
        self._handle = byzantine_handler or core.handle
        self.honest = byzantine_handler is None
        self._schedule_tick()

    # --- events -----------------------------------------------------------------------------------

    def handle(self, event: Event) -> None:
        """Pass an event to the core, and execute the effects."""
        if not self.alive:
            return
        if self._deferred_events is not None:
            self._deferred_events.append(event)
            return
        world = self._world
        checks = self._environment.checks
        world.record(self.index, event)
        if self.honest:
            checks.before(self.index, event)
        try:
            effects = self._handle(event, world.now)
        except ConfigError:  # From the user's attack.
            raise
        except Exception as error:
            checks.raised(self.index, event, error)
            self.stop(silent=True)
            return
        if self.honest:
            checks.after(self.index, self.peer, effects)
        for effect in effects:
            self._execute(effect)
        self._schedule_tick()

    @property
    def is_frozen(self) -> bool:
        """True while the process is paused."""
        return self._deferred_events is not None

    def freeze(self) -> None:
        """Pause the process. Events are queued until `thaw`."""
        if self._deferred_events is None:
            self._deferred_events = []

    def thaw(self) -> None:
        """Resume the process, and handle the queued events."""
        events = self._deferred_events or []
        self._deferred_events = None
        for event in events:
            self.handle(event)
        self._schedule_tick()

    def _schedule_tick(self) -> None:
        due = max(self.core.deadline, self._world.now)
        if self.alive and due < self._next_tick_at:
            self._next_tick_at = due
            self._world.at(due, self._tick)

    def _tick(self) -> None:
        now = self._world.now
        if now != self._next_tick_at or not self.alive:
            return  # Superseded by an earlier timer.
        self._next_tick_at = math.inf
        if self._deferred_events is not None:
            return  # `thaw` schedules the next tick
        if self.core.deadline > now:
            self._schedule_tick()
            return
        self._ticks = self._ticks + 1 if now == self._ticked_at else 0
        self._ticked_at = now
        if self._ticks > TICKS_AT_ONCE_MAX:
            self.violated(ViolationKind.STUCK_DEADLINE, "the deadline never advances")
            self.stop(silent=True)
            return
        self.handle(Tick())

    def _execute(self, effect: Effect) -> None:
        environment = self._environment
        match effect:
            case Send(peer, data):
                environment.network.send(self, peer, data)
            case Discard(digest):
                self._blobs.pop(digest, None)
                self._partials.pop(digest, None)
            case Report():
                pass  # Nobody reads a simulated node's log.
            case SendBlob(peer, digest, first, count):
                self._send_blob(peer, digest, first, count)
            case WriteChunk():
                self._write(effect)
            case Dial(peer, addresses):
                environment.network.dial(self, peer, addresses)
            case Hangup(peer, reason):
                environment.network.hang_up(self, peer, reason)
            case Train(steps, age):
                environment.trainers.train(self.index, steps, age)
                self._start_job(self._pace(steps), partial(self._trained, steps))
            case Merge(local_weight, inputs, validate):
                environment.trainers.merge(
                    self.index, local_weight, partial(self._received, inputs), validate=validate
                )
                self._start_job(environment.scenario.merge_s, self._merged)
            case (
                TrainLocally()
                | Apply()
                | Fingerprint()
                | SaveSum()
                | Inspect()
                | Adopt()
                | RollBack()
            ):
                self._start_ledger_job(effect)
            case AppendLedger() | TrimLedger() if self.ledger_jobs is not None:
                self._write_to_disk(partial(self.ledger_jobs.written, effect))
            case StoreRecord(kind, record):
                self.disk.records.append((kind, record))

    # --- blobs ------------------------------------------------------------------------------------

    def _store_model(self, data: bytes) -> SimulatedBlob:
        """Store the current model as a blob."""
        self.blob: SimulatedBlob = self._blobs[self.keep(data)]
        return self.blob

    def keep(self, data: bytes) -> Digest:
        """Store `data` as a blob that others can fetch."""
        tree = Tree.of(data)
        self._blobs[tree.digest] = self._environment.blob_cache.add(data, tree)
        return tree.digest

    def held(self, digest: Digest) -> bytes | None:
        """Return the bytes of a complete blob, or None if this node doesn't have it."""
        blob = self._blobs.get(digest)
        return None if blob is None else blob.data

    def _send_blob(self, peer: PeerId, digest: Digest, first: int, count: int) -> None:
        blob = self._blobs.get(digest)
        network = self._environment.network
        if blob is None:
            network.send(self, peer, encode(Gone(digest)))
            return
        for frame in blob_frames(digest, blob.data, blob.tree, first, count):
            network.send(self, peer, frame, bulk=True)

    def _write(self, chunk: WriteChunk) -> None:
        partial_blob = self._partials.setdefault(chunk.digest, PartialBlob(chunk.size))
        partial_blob.chunks[chunk.offset] = chunk.data
        if partial_blob.is_complete:
            del self._partials[chunk.digest]
            try:
                self._blobs[chunk.digest] = partial_blob.blob(
                    chunk.digest, self._environment.blob_cache
                )
            except ValueError as error:
                self.violated(ViolationKind.WRONG_BYTES, str(error))
        limits = self._environment.limits
        check = self._environment.checks.check_table
        check(
            self.index,
            "partial blobs",
            len(self._partials),
            limits.fetches_max + limits.parked_fetches_max,
        )
        blobs_max = (
            limits.serve_models_max
            + limits.models_ready_max
            + self._environment.scenario.merge_inputs_max
        )
        # The current model and the next model are not part of the limit.
        check(self.index, "blobs", len(self._blobs), blobs_max + 2)

    def check_leftovers(self, status: CoreStatus) -> None:
        """Check that the node holds only blobs that its core still tracks."""
        check = self._environment.checks.check_table
        check(self.index, "blobs at the end", len(self._blobs), status.blobs_held + 1)
        check(
            self.index,
            "partial blobs at the end",
            len(self._partials),
            status.fetches + status.parked,
        )

    def violated(self, kind: ViolationKind, detail: str) -> None:
        """Record a violation by this node."""
        self._environment.checks.violated(self.index, kind, detail)

    def model(self) -> State:
        """Return the model that a user would get.

        With model gossip, that is the last merged one.
        """
        if self.ledger_jobs is not None:
            return self.ledger_jobs.model.state()
        return self._environment.trainers.whole(self.index, self.model_bytes())

    def model_bytes(self) -> bytes:
        """Return `model` in encoded form. Only for model gossip."""
        return self._presented.data

    # --- training and merging ---------------------------------------------------------------------

    def _start_job(self, seconds: float, job: Callable[[], Event]) -> None:
        """Run `job` after `seconds`, and pass its result to the core."""
        assert self._job is None, "one training or merge at a time"
        self._job = job

        def finish() -> None:
            if self.alive and self._job is job:
                self._finish_job(job())

        self._world.after(seconds, finish)

    def _finish_job(self, result: Event) -> None:
        self._job = None
        self._ledger_job = None
        if self.ledger_jobs is not None and self.steps_done >= self.steps_max:
            self.steps_max = math.inf
            self.handle(Pause(True))
        self.handle(result)

    def _start_ledger_job(self, job: LedgerJob) -> None:
        jobs = self.ledger_jobs
        observers = self._observers
        assert jobs is not None, "only the ledger modes have such jobs"
        assert observers is not None, "they are always checked"
        seconds = jobs.seconds(job)
        if isinstance(job, TrainLocally):
            observers.publishing.round_started(self.index, seconds)

        def run() -> Event:
            if isinstance(job, TrainLocally):
                self.steps_done += jobs.model.learner.steps_for(job)
            result = jobs.done(job)
            observers.ledgers.after_job(self.index, job, result)
            if isinstance(result, TrainedLocally):
                observers.publishing.round_ended(self.index, result)
            return result

        self._ledger_job = job
        self._start_job(seconds, run)

    def _trained(self, steps: int) -> Trained:
        self.steps_done += steps
        before = self.blob
        loss, data = self._environment.trainers.trained(self.index, lambda: before.data)
        blob = self._store_model(data)
        self._presented = before if self._is_merged else blob
        self._is_merged = False
        return Trained(blob.digest, blob.size, steps, loss)

    def _received(self, inputs: Sequence[MergeInput]) -> list[tuple[Digest, float, bytes]]:
        """Return the models that go into a merge, with their digests and weights."""
        received = []
        for merge_input in inputs:
            blob = self._blobs.get(merge_input.digest)
            if blob is None:
                self.violated(
                    ViolationKind.INCOMPLETE_MODEL,
                    f"merges {merge_input.digest.hex()[:8]}, which was never written in full",
                )
            else:
                received.append((merge_input.digest, merge_input.weight, blob.data))
        return received

    def _merged(self) -> Merged:
        outcome = self._environment.trainers.merged(self.index)
        if not outcome.is_finite:
            self.violated(ViolationKind.NOT_FINITE, "keeps a merged model that is not finite")
        if outcome.model is not None:
            self._presented = self._store_model(outcome.model)
            self._is_merged = True
        blob = self.blob
        return Merged(
            blob.digest,
            blob.size,
            outcome.kept,
            outcome.used,
            outcome.faults,
            outcome.loss,
            outcome.harmful,
        )

    # --- disk -------------------------------------------------------------------------------------

    def checkpoint(self) -> None:
        """Write the last published model and the core's state, and schedule the next checkpoint."""
        if not (self.alive and self.honest):
            return
        environment = self._environment
        now = self._world.now
        status = self.core.status(now)
        core_state = self.core.saved_state(now)
        merged = environment.checks.merged(self.index)
        saved = SimulatedCheckpoint(
            at=now,
            model=self.blob,
            age=status.age,
            steps=status.steps,
            core_state=encode_saved_state(core_state),
            known=status.known,
            merged=merged,
        )
        self._write_to_disk(partial(self.disk.add_checkpoint, saved))
        if self.ledger_jobs is not None:
            self.handle(SaveRequested())
        self._world.after(environment.scenario.checkpoint_every_s, self.checkpoint)

    def _write_to_disk(self, change: Callable[[], None]) -> None:
        self.disk.write(self._world, self._environment.scenario.fsync_s, change)

    # --- the end ----------------------------------------------------------------------------------

    def leave(self) -> None:
        """Begin a graceful shutdown."""
        if self.ledger_jobs is not None and not self.is_frozen:
            self._save_sum_now()
        self.handle(Leave())

    def _save_sum_now(self) -> None:
        """Run the core's jobs up to a `SaveSum`, without training, as the daemon does."""
        self.handle(SaveRequested())
        while self.alive and self._job is not None and not self._is_on_probation():
            job = self._ledger_job
            if isinstance(job, TrainLocally):
                self._finish_job(TrainedLocally(job.first, b"", loss=math.nan))
            else:
                self._finish_job(self._job())
            if isinstance(job, SaveSum):
                return

    def _is_on_probation(self) -> bool:
        ledger = self.core.status(self._world.now).of(LedgerStatus)
        return ledger is not None and bool(ledger.on_probation)

    def stop(self, *, silent: bool) -> None:
        """End the process. If `silent`, the power fails and no peer is notified."""
        if self.alive:
            self.alive = False
            self._environment.trainers.cancel(self.index)
            self._environment.network.stop(self, silent=silent)
            self._blobs.clear()
            self.disk.forget_pending()
