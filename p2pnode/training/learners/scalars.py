"""The learner for `scalars` mode: gradients along random directions, one number per entry."""

from __future__ import annotations

from contextlib import AbstractContextManager, nullcontext
from typing import Any

from p2pnode.training.checkpoint_file import LEDGER_STATE_KEY, CheckpointFile
from p2pnode.training.learners.base import Learner, LearnerContext
from p2pnode.training.messages import Request, TrainLocally
from p2pnode.training.packing import Json, Tensors
from p2pnode.training.rng_state import RandomStream, make_rng
from p2pnode.training.sum_file import compatibility_digest, ledger_scope
from p2pnode.training.sum_store import SumStore
from p2pnode.training.zeroth_order import ZerothOrderRounds, spsa_model


class ScalarsLearner(Learner):
    """Combines `ZerothOrderRounds` with the files that keep the sum of entries."""

    uses_gradients = False
    has_ledger = True

    def __init__(self, context: LearnerContext) -> None:
        settings = context.settings
        data = context.signals.raw_data()
        self._context = context
        self.model = spsa_model(
            data.task,
            context.local.model,
            settings.task,
            settings.swarm,
            settings.author,
            byzantine_max=settings.byzantine_max,
        )
        # Map the initial weights from their blob, to avoid a second model in memory.
        read_initial_weights = context.offered.reader()
        self.model.rebase(read_initial_weights())
        self.code = self.model.config.code
        self.digest = compatibility_digest(
            context.schema, self.model.config.digest, self.model.live, context.offered.tree.digest
        )
        self._rounds = ZerothOrderRounds(
            data.task,
            self.model,
            data.train,
            validator=context.signals.make_validator(self.model),
            beat=context.beat,
        )
        self.store = SumStore(
            self._rounds,
            scope=ledger_scope(settings.swarm, self.digest),
            blobs=context.offered.directory,
            beat=context.beat,
        )

    def answer(self, request: Request[Any]) -> Any:
        if isinstance(request, TrainLocally):
            rng = make_rng(self._context.settings, RandomStream.SCALAR_BATCH_ORDER, request.first)
            return self._rounds.train(request, rng, self._context.interrupt)
        return self.store.answer(request)

    def using_shared_model(self) -> AbstractContextManager[None]:
        return nullcontext()  # There is no other model.

    def save_state(self, tensors: Tensors) -> dict[str, Json]:
        return {LEDGER_STATE_KEY: self._rounds.state_dict()}

    def load_state(self, file: CheckpointFile) -> None:
        self._rounds.saved_state = file.state.get(LEDGER_STATE_KEY)
