"""A simulated node: the driver of one real core.

Like the daemon's driver, it holds the blobs, the job in progress, the checkpoints and the timer. It
executes every effect in virtual time, and passes only bytes to other nodes. It uses only the core's
public interface.
"""

import math
from collections.abc import Callable
from dataclasses import dataclass, replace
from functools import partial

from p2pnode.protocols.api.effects import (
    AppendLedger,
    CheckpointWanted,
    Dial,
    Discard,
    Effect,
    Hangup,
    Merge,
    Report,
    SaveSum,
    Send,
    SendBlob,
    StatisticsPooled,
    StoreRecord,
    TakeSteps,
    TrainModel,
    TrimLedger,
    WriteChunk,
)
from p2pnode.protocols.api.events import (
    Event,
    Finish,
    Leave,
    Merged,
    ModelTrained,
    Pause,
    SaveRequested,
    Tick,
)
from p2pnode.protocols.api.jobs import LedgerJob, PooledStatistics, RefitJob, StepsTaken
from p2pnode.protocols.api.saved_state import encode_saved_state
from p2pnode.protocols.core.core import Core
from p2pnode.protocols.encoding.tensors import State
from p2pnode.protocols.rounds.status import LedgerStatus
from p2pnode.protocols.transfer.blob_server import blob_frames
from p2pnode.protocols.wire.codec import encode
from p2pnode.protocols.wire.identity import PeerId
from p2pnode.protocols.wire.limits import LARGE_FRAME_BYTES_MAX, Limits
from p2pnode.protocols.wire.merkle import Digest, Tree
from p2pnode.protocols.wire.messages import Gone
from p2pnode.simulations.environment.blobs import BlobCache, PartialBlob, SimulatedBlob
from p2pnode.simulations.environment.disk import SimulatedCheckpoint, SimulatedDisk
from p2pnode.simulations.environment.network import SimulatedNetwork
from p2pnode.simulations.environment.signatures import Signatures
from p2pnode.simulations.environment.world import World
from p2pnode.simulations.scenarios.scenario import Scenario
from p2pnode.simulations.swarm.observer import Observer
from p2pnode.simulations.training.learners import Learners
from p2pnode.simulations.training.ledger_jobs import APPLY_S, SimulatedLedgerJobs
from p2pnode.simulations.training.ledger_model import LedgerModel
from p2pnode.simulations.training.trainers import Trainers

TICKS_AT_ONCE_MAX = 1000  # More ticks at one instant mean that the core's deadline is stuck.


@dataclass(frozen=True, slots=True, kw_only=True)
class Environment:
    """The objects that all nodes share."""

    scenario: Scenario
    world: World
    network: SimulatedNetwork
    learners: Learners
    trainers: Trainers
    blob_cache: BlobCache
    limits: Limits
    signatures: Signatures
    scope: bytes  # The digests of the swarm and the schema, which signatures cover.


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
        observer: Is notified of what the node does.
        earlier_steps: The local steps of its earlier incarnations.
    """

    def __init__(
        self,
        index: int,
        peer: PeerId,
        environment: Environment,
        pace: Callable[[int], float],
        disk: SimulatedDisk,
        observer: Observer[SimulatedNode],
        earlier_steps: int,
    ) -> None:
        self.index = index
        self.peer = peer
        self.alive = True
        self.disk = disk
        self.started_at = environment.world.now
        self._environment = environment
        self._world = environment.world
        self._pace = pace
        self.blobs: dict[Digest, SimulatedBlob] = {}
        self.partials: dict[Digest, PartialBlob] = {}
        self._observer = observer
        self._job: Callable[[], Event] | None = None  # Runs the current job.
        self._ledger_job: LedgerJob | None = None  # The same job, in the ledger modes.
        self.job_s = 0.0  # Its duration.
        self._deferred_events: list[Event] | None = None  # Not None while paused.
        self.steps_done = 0  # Since the last start.
        self.steps_max = environment.trainers.steps_max(index) - earlier_steps
        self._next_tick_at = math.inf
        self._ticked_at = -1.0
        self._ticks = 0
        self._presented = self._store_model(environment.trainers.blob(index))
        self._is_merged = False
        self.statistics = PooledStatistics()  # Only without a ledger.
        self.ledger_jobs: SimulatedLedgerJobs | None = None  # Only in the ledger modes.
        self.core: Core
        self._handle: Handler
        self.honest = True

    def open_ledger(self, model: LedgerModel) -> None:
        """Restore `model` from the disk, and run ledger jobs on it. Call this before `start`."""
        self.ledger_jobs = SimulatedLedgerJobs(self, model, self.disk, self._pace)

    def start(self, core: Core, byzantine_handler: Handler | None = None) -> None:
        """Start with this core, and tick it at once."""
        self.core = core
        self._handle = byzantine_handler or core.handle
        self.honest = byzantine_handler is None
        self._observer.on_start(self)
        self._schedule_tick()

    # --- events -----------------------------------------------------------------------------------

    def handle(self, event: Event) -> None:
        """Pass an event to the core, and execute the effects."""
        if not self.alive:
            return
        if self._deferred_events is not None:
            self._deferred_events.append(event)
            return
        self._world.record(self.index, event)
        self._observer.on_event(self, event)
        for effect in self._handle(event, self._world.now):
            self._execute(effect)
            self._observer.on_effect(self, effect)
        self._schedule_tick()

    @property
    def is_suspended(self) -> bool:
        """True while the process is paused."""
        return self._deferred_events is not None

    def suspend(self) -> None:
        """Pause the process. Events are queued until `resume`."""
        if self._deferred_events is None:
            self._deferred_events = []

    def resume(self) -> None:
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
            return  # `resume` schedules the next tick
        if self.core.deadline > now:
            self._schedule_tick()
            return
        self._ticks = self._ticks + 1 if now == self._ticked_at else 0
        self._ticked_at = now
        assert self._ticks <= TICKS_AT_ONCE_MAX, "the core's deadline never advances"
        self.handle(Tick())

    def _execute(self, effect: Effect) -> None:
        environment = self._environment
        match effect:
            case Send(peer, data):
                assert len(data) <= LARGE_FRAME_BYTES_MAX, "a real transport refuses this frame"
                environment.network.send(self, peer, data)
            case Discard(digest):
                self.blobs.pop(digest, None)
                self.partials.pop(digest, None)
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
            case TrainModel(steps) if self.steps_done >= self.steps_max:  # It only merges.
                unchanged = partial(self._trained, steps, 0.0, self.blob.data)
                self._start_job(self._pace(steps), unchanged)
            case TrainModel(steps, age):
                allowed = int(min(steps, self.steps_max - self.steps_done))
                trained = environment.trainers.train(self.index, allowed, age)
                self._start_job(self._pace(steps), lambda: self._trained(steps, *trained()))
            case Merge(inputs=inputs):
                blobs = {each.digest: self.blobs[each.digest].data for each in inputs}
                merged = environment.trainers.merge(self.index, effect, blobs)
                self._start_job(environment.scenario.merge_s, lambda: self._merged(*merged()))
            case StatisticsPooled(statistics):
                self.statistics = statistics
                environment.trainers.use_statistics(self.index, statistics)
            case _ if isinstance(effect, RefitJob) and self.ledger_jobs is None:
                result = environment.trainers.refit(self.index, effect)
                self._world.after(APPLY_S, lambda: self.handle(result()))
            case _ if isinstance(effect, LedgerJob):
                self._start_ledger_job(effect)
            case AppendLedger() | TrimLedger() if self.ledger_jobs is not None:
                self._write_to_disk(partial(self.ledger_jobs.written, effect))
            case CheckpointWanted():
                self._world.after(APPLY_S, partial(self.handle, SaveRequested()))
            case StoreRecord(kind, record):
                self.disk.records.append((kind, record))

    # --- blobs ------------------------------------------------------------------------------------

    def _store_model(self, data: bytes) -> SimulatedBlob:
        """Store the current model as a blob."""
        self.blob: SimulatedBlob = self.blobs[self.keep(data)]
        return self.blob

    def keep(self, data: bytes) -> Digest:
        """Store `data` as a blob that others can fetch."""
        tree = Tree.of(data)
        self.blobs[tree.digest] = self._environment.blob_cache.add(data, tree)
        return tree.digest

    def held(self, digest: Digest) -> bytes | None:
        """Return the bytes of a complete blob, or None if this node doesn't have it."""
        blob = self.blobs.get(digest)
        return None if blob is None else blob.data

    def _send_blob(self, peer: PeerId, digest: Digest, first: int, count: int) -> None:
        blob = self.blobs.get(digest)
        network = self._environment.network
        if blob is None:
            network.send(self, peer, encode(Gone(digest)))
            return
        for frame in blob_frames(digest, blob.data, blob.tree, first, count):
            network.send(self, peer, frame, bulk=True)

    def _write(self, chunk: WriteChunk) -> None:
        partial_blob = self.partials.setdefault(chunk.digest, PartialBlob(chunk.size))
        partial_blob.chunks[chunk.offset] = chunk.data
        if partial_blob.is_complete:
            del self.partials[chunk.digest]
            self.blobs[chunk.digest] = partial_blob.blob(chunk.digest, self._environment.blob_cache)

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
        self.job_s = seconds

        def finish() -> None:
            if self.alive and self._job is job:
                self._finish_job(job())

        self._world.after(seconds, finish)

    def _finish_job(self, result: Event) -> None:
        self._job = None
        self._ledger_job = None
        if self.ledger_jobs is not None and self.steps_done >= self.steps_max:
            self.steps_max = math.inf
            self.handle(Finish() if self._environment.scenario.is_planned else Pause(True))
        self.handle(result)

    def _start_ledger_job(self, job: LedgerJob) -> None:
        jobs = self.ledger_jobs
        assert jobs is not None, "only the ledger modes have such jobs"

        def run() -> Event:
            if isinstance(job, TakeSteps):
                self.steps_done += jobs.model.learner.steps_for(job)
            result = jobs.done(job)
            self._observer.on_job_done(self, job, result)
            return result

        self._ledger_job = job
        self._start_job(jobs.seconds(job), run)

    def _trained(self, steps: int, loss: float, data: bytes) -> ModelTrained:
        self.steps_done += steps
        before = self.blob
        blob = self._store_model(data)
        self._presented = before if self._is_merged else blob
        self._is_merged = False
        seconds = self.job_s
        return ModelTrained(
            blob.digest, blob.size, steps, loss, seconds=seconds, learning_s=seconds
        )

    def _merged(self, result: Merged, data: bytes) -> Merged:
        if result.kept:
            self._presented = self._store_model(data)
            self._is_merged = True
        # As with `ModelTrained`, the core gets the leaves from the cache.
        return replace(result, leaves=(), seconds=self.job_s)

    # --- disk -------------------------------------------------------------------------------------

    def checkpoint(self) -> None:
        """Write the last published model and the core's state, and schedule the next checkpoint."""
        if not (self.alive and self.honest):
            return
        environment = self._environment
        now = self._world.now
        status = self.core.status(now)
        core_state = self.core.saved_state(now)
        saved = SimulatedCheckpoint(
            at=now,
            model=self.blob,
            age=status.age,
            steps=status.steps,
            core_state=encode_saved_state(core_state),
            known=status.known,
        )
        self._write_to_disk(partial(self.disk.add_checkpoint, saved))
        self._observer.on_checkpoint(self)
        if self.ledger_jobs is not None:
            self.handle(SaveRequested())
        self._world.after(environment.scenario.checkpoint_every_s, self.checkpoint)

    def _write_to_disk(self, change: Callable[[], None]) -> None:
        self.disk.write(self._world, self._environment.scenario.fsync_s, change)

    # --- the end ----------------------------------------------------------------------------------

    def leave(self) -> None:
        """Begin a graceful shutdown."""
        if self.ledger_jobs is not None and not self.is_suspended:
            self._save_sum_now()
        self.handle(Leave())

    def _save_sum_now(self) -> None:
        """Run the core's jobs up to a `SaveSum`, without training, as the daemon does."""
        self.handle(SaveRequested())
        while self.alive and self._job is not None and not self._is_on_probation():
            job = self._ledger_job
            if isinstance(job, TakeSteps):
                self._finish_job(StepsTaken(job.first, b"", loss=math.nan))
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
            self._environment.network.stop(self, silent=silent)
            self.blobs.clear()
            self.disk.forget_pending()
