"""The ledger jobs of a simulated node's training process, and the ledger's disk writes."""

from collections.abc import Callable

from p2pnode.ipc.messages import RestoreSum
from p2pnode.protocols.api.effects import AppendLedger, TrimLedger
from p2pnode.protocols.api.events import Event
from p2pnode.protocols.api.jobs import LedgerJob, RollBack, RolledBack, SaveSum, SumSaved, TakeSteps
from p2pnode.protocols.wire.entries import PrefixHash
from p2pnode.simulations.environment.disk import SimulatedDisk
from p2pnode.simulations.training.ledger_model import BlobKeeper, LedgerModel
from p2pnode.simulations.training.sparse import SparseLedgerModel

APPLY_S = 0.01  # Duration of every job except training.


class SimulatedLedgerJobs:
    """Runs a node's ledger jobs, one at a time.

    Args:
        host: The node.
        model: Its model.
        disk: Its disk. A ledger checkpoint on it is loaded.
        pace: Returns the duration of a number of training steps.
    """

    def __init__(
        self,
        host: BlobKeeper,
        model: LedgerModel,
        disk: SimulatedDisk,
        pace: Callable[[int], float],
    ) -> None:
        self.model = model
        self._host = host
        self._disk = disk
        self._pace = pace
        # Saved checkpoints by version vector, until their `TrimLedger` has reached the disk.
        self._unwritten: list[tuple[tuple[PrefixHash, ...], bytes]] = []
        model.store.attach(host, latest=disk.ledger_checkpoint)
        self._restore(discard_progress=False)
        self._sparse = model.learner if isinstance(model, SparseLedgerModel) else None
        if self._sparse is not None:
            state, weights = disk.kept
            self._sparse.keeper.restore(state, weights.__getitem__)
            if disk.stride_limit:
                self._sparse.rounds.limit.load_state_dict(disk.stride_limit)

    def seconds(self, effect: LedgerJob) -> float:
        """Return the time that a job takes."""
        if isinstance(effect, TakeSteps):
            return self._pace(self.model.learner.steps_for(effect))
        return APPLY_S

    def done(self, effect: LedgerJob) -> Event:
        """Run a job whose time has elapsed, and return the resulting event."""
        match effect:
            case TakeSteps():
                result = self.model.train(effect)
                if self._sparse is not None:  # A real node saves it at least when it matters.
                    self._disk.stride_limit = self._sparse.rounds.limit.state_dict()
                return result
            case SaveSum():
                return self._save(effect)
            case RollBack():
                self._restore(discard_progress=True)
                return RolledBack()
        answer: Event = self.model.learner.answer(effect)
        return answer

    def written(self, effect: AppendLedger | TrimLedger) -> None:
        """Apply a completed write to the disk."""
        match effect:
            case AppendLedger():
                self._disk.append(effect)
            case TrimLedger(vector):
                index = [saved for saved, _ in self._unwritten].index(vector)
                self._disk.trim(effect, self._unwritten[index][1])
                del self._unwritten[: index + 1]

    def _save(self, job: SaveSum) -> SumSaved:
        saved: SumSaved = self.model.learner.answer(job)
        self._unwritten.append((job.vector, self.model.store.latest))
        if self._sparse is not None:
            self._disk.kept = self._sparse.save_memory({}), self._sparse.keeper.weights or {}
        return saved

    def _restore(self, *, discard_progress: bool) -> None:
        latest = self.model.store.latest
        digest = self._host.keep(latest) if latest else None
        self.model.learner.answer(RestoreSum(digest, (), discard_progress=discard_progress))
