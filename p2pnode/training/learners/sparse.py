"""The learner for `sparse` mode: local steps, published as sparse ledger entries."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager
from typing import Any

from torch import Tensor

from p2pnode.errors import ConfigError, ErrorCode
from p2pnode.protocols.encoding.tensors import state_of
from p2pnode.protocols.sparse.model import SparseModel
from p2pnode.protocols.wire.identity import PeerId, log_id
from p2pnode.tasks.running_statistics import remember, tracked_statistics
from p2pnode.training.checkpoint_file import LEDGER_STATE_KEY, CheckpointFile
from p2pnode.training.costs import check_memory, estimate_costs
from p2pnode.training.half_precision import HalfSparseModel, make_sparse_model, steps_for_model
from p2pnode.training.learners.base import Learner, LearnerContext
from p2pnode.training.messages import Request, TrainLocally
from p2pnode.training.packing import Json, Tensors
from p2pnode.training.sparse_rounds import SparseRounds
from p2pnode.training.sum_file import compatibility_digest, ledger_scope
from p2pnode.training.sum_store import SumStore


class SparseLearner(Learner):
    """Combines `SparseRounds` with the files that keep the sum of entries."""

    has_ledger = True
    has_local_model = True
    shares_float32 = True
    needs_blob = False

    def __init__(self, context: LearnerContext) -> None:
        settings = context.settings
        self._context = context
        self.model = _make_sparse_model(context)
        self.code = self.model.code.name
        self.digest = compatibility_digest(
            context.schema, self.code.encode(), self.model.live, context.offered.tree.digest
        )
        self._rounds = SparseRounds(
            self.model,
            steps_for_model(context.local, self.model),
            evidence=context.signals.make_evidence(self._showing),
            validator=context.signals.make_validator(self.model),
            samples=lambda: self.samples,
            interval_s=settings.cycle_s,
        )
        self.store = SumStore(
            self._rounds,
            scope=ledger_scope(settings.swarm, self.digest),
            blobs=context.offered.directory,
            beat=context.beat,
        )

    def answer(self, request: Request[Any]) -> Any:
        if isinstance(request, TrainLocally):
            result = self._rounds.train(request, self._context.interrupt)
        else:
            result = self.store.answer(request)
        if isinstance(self.model, HalfSparseModel):
            self.model.update_module()
        return result

    @property
    def needs_steps(self) -> bool:
        return self._rounds.is_on_probation or self._rounds.outliers.is_holding_back

    def using_shared_model(self) -> AbstractContextManager[None]:
        return self._showing(None)

    @contextmanager
    def _showing(self, parameters: Tensor | None) -> Iterator[None]:
        """Load `parameters`, or else the shared model, with running statistics of their own."""
        with self.model.shown(parameters):
            restore_statistics = remember(tracked_statistics(self._context.local.model))
            try:
                self._context.signals.update_statistics()
                yield
            finally:
                restore_statistics()

    def save_state(self, tensors: Tensors) -> dict[str, Json]:
        # A half-precision module holds only a rounded copy of the local model.
        tensors |= {f"model.{name}": value for name, value in self.model.live.items()}
        return {LEDGER_STATE_KEY: self._rounds.state_dict()}

    def load_state(self, file: CheckpointFile) -> None:
        """Load the local model. `SparseRounds.restore` decides later whether it is kept."""
        local = self._context.local
        file.copy_into(state_of(local.model), "model")
        file.copy_into(self.model.live, "model")
        local.steps = file.steps
        self._rounds.saved_state = file.state.get(LEDGER_STATE_KEY)


def _make_sparse_model(context: LearnerContext) -> SparseModel:
    settings = context.settings
    if not context.shares_all:
        raise ConfigError(
            f"task '{settings.task}' keeps some parameters local (share); set mode to models.",
            code=ErrorCode.UNSUITABLE_MODE,
            subject="share",
        )
    log = log_id(PeerId(settings.author), 0)
    parameters = [value for value in context.local.model.parameters() if value.requires_grad]
    if parameters:
        check_memory(estimate_costs(parameters, "sparse", is_loop=False), parameters[0].device)
    try:
        initial = context.offered.reader()
        return make_sparse_model(context.local.model, log, initial)
    except ValueError as error:
        raise ConfigError(
            f"task '{settings.task}' doesn't support sparse updates: {error}.",
            code=ErrorCode.UNSUITABLE_MODE,
            subject="model",
        ) from None
