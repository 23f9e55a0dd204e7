"""`sparse` mode for a training loop: publish its progress as ledger entries, and apply the peers'.

The learner keeps the initial weights and the sum of all entries in a `LoopSparseModel`, and drives
it with the same `SparseRounds` as the daemon's training process. Together they give the shared
model, as on every other node; it is the model that is evaluated and saved.
"""

from __future__ import annotations

import math
import threading
import time
from collections.abc import Callable
from contextlib import AbstractContextManager
from dataclasses import replace
from typing import Any

import torch
from torch import Tensor

from p2pnode.errors import ConfigError, ErrorCode
from p2pnode.loop.evidence import LoopEvidence
from p2pnode.loop.learner import (
    LoopContext,
    LoopLearner,
    StartingPoint,
    last_save_time,
    model_tensors,
    unsupported_mode,
)
from p2pnode.loop.notices import notify
from p2pnode.loop.sparse_model import LoopSparseModel
from p2pnode.loop.sparse_steps import LoopSteps, output_regression
from p2pnode.loop.stash import stash
from p2pnode.loop.validation import LoopValidator
from p2pnode.protocols.encoding.streamed import (
    Source,
    StreamedModel,
    StreamedTensor,
    converted,
    is_finite,
    pieces,
    sources_of,
    split,
)
from p2pnode.protocols.encoding.tensors import Model, State
from p2pnode.protocols.sparse.code import SparseCode
from p2pnode.protocols.wire.identity import LogId, PeerId, log_id
from p2pnode.storage.directory import INITIAL_WEIGHTS_FILE, LOCAL_MODEL_FILE
from p2pnode.training.blob_files import hash_blob
from p2pnode.training.checkpoint_file import CheckpointFile
from p2pnode.training.initial_weights import read_initial_weights
from p2pnode.training.messages import (
    Adopt,
    Adopted,
    Apply,
    EntryRequest,
    Fingerprint,
    Ready,
    Request,
    RestoreSum,
    Start,
    TrainedLocally,
    TrainLocally,
)
from p2pnode.training.model_files import write_model
from p2pnode.training.privacy.loop_budget import LoopBudget
from p2pnode.training.sparse_rounds import SparseRounds
from p2pnode.training.sum_file import compatibility_digest, ledger_scope
from p2pnode.training.sum_store import SumStore

# The fraction of a loop's time that exchanging updates may take. Work in the background thread
# counts in full, because for a small model most of it holds the GIL.
EXCHANGE_SHARE_MAX = 0.1
# A large model's rounds get longer, up to `pace.STEPS`, if they pause the loop for more than this
# fraction of its time.
PAUSE_SHARE_MAX = 0.03
# The shared model may lack this multiple of `SparseRounds.remainder_target`, and still replace the
# loop's model.
MISSING_FACTOR_MAX = 5
# A shared model that is only behind differs from the local model along the direction of training.
# That cosine was above 0.95 where the loss had tripled, and at most 0.81 where peers had merely
# learned other things.
BEHIND_COSINE_MIN = 0.9
# In a checkpoint, the flat shared model without the ignored members. The checkpoint's own model
# may be one that the user has loaded or chosen, which must not affect a differentially private
# loop's updates.
FILTERED_MODEL = "outliers.model"


class SparseLoopLearner(LoopLearner):
    """Exchanges sparse updates for a training loop.

    After `Start`, the node replays its ledger. `starting_point` is set when that is complete.

    Raises:
        ConfigError: The model does not support sparse updates, or the data directory holds a model
            with different layers.
    """

    def __init__(self, context: LoopContext, start: Start, budget: LoopBudget) -> None:
        super().__init__(context, start, budget)
        settings = start.settings
        self._saved_at = last_save_time(start)
        # The user's own weights may have seen more steps than the privacy budget lets peers see.
        self._starts_over = not context.resume and settings.is_only_member and budget.budget is None
        initial = self._choose_initial_weights()
        # Peers only compare this digest, so the blob is never written.
        self._tree, self._size = hash_blob(self._encoding.encode(self._schema, initial))
        self._checkpoint = None if settings.resume is None else CheckpointFile(settings.resume)
        self._loop.steps = self._checkpoint.steps if self._checkpoint else 0
        self._latest.steps = self._loop.steps

        self._model = self._build_sparse_model(initial)
        code = self._model.code.name.encode()
        self._digest = compatibility_digest(
            self._schema, code, self._model.shapes, self._tree.digest
        )
        # Guards `_model`, because the loop may ask for the shared model at any time.
        self._lock = threading.Lock()
        self._steps = LoopSteps(
            self._loop,
            self._model,
            mean_loss=self._losses.mean,
            lock=self._lock,
            budget=budget,
        )
        validator = budget.disclosure.signal(LoopValidator(self._model, self._steps, self._losses))
        self._rounds = SparseRounds(
            self._model,
            self._steps,
            evidence=budget.disclosure.signal(
                LoopEvidence(self._model, self._steps, context.evaluate, samples=context.samples)
            ),
            validator=validator,
            samples=lambda: budget.disclosure.sample_count(context.samples),
            filters_outliers=not context.rehearses,
        )
        self._exchange_s = 0.0  # CPU time of the requests since the last round.
        self._job_s = 0.0  # `LoopModel.job_s` at that time.
        # From `finish` until the next round. It is empty if there are no usable weights.
        self._final_weights: Model | None = None
        self._is_final_model_stored = False
        self._is_resumed_model_tentative = False  # While `join` looks for newer updates.
        scope = ledger_scope(settings.swarm, self._digest)
        self._store = SumStore(self._rounds, scope=scope, blobs=self._blobs, beat=context.beat)
        self._write_initial_weights(initial)

    def ready(self) -> Ready:
        ready = self._make_ready(self._tree, self._size, self._digest, self._model.code.name)
        return replace(ready, starts_over=self._starts_over)

    def answer(self, request: Request[Any]) -> Any:
        started = time.thread_time()
        result = (
            self._train(request) if isinstance(request, TrainLocally) else self._update(request)
        )
        self._exchange_s += time.thread_time() - started
        if isinstance(result, TrainedLocally) and not result.is_partial:
            if self._model.is_large:
                self._rounds.interval_s = (self._loop.job_s - self._job_s) / PAUSE_SHARE_MAX
            return replace(result, pause_s=self._take_exchange_s() / EXCHANGE_SHARE_MAX)
        return result

    def _update(self, request: Request[Any]) -> Any:
        if not isinstance(request, EntryRequest):
            raise unsupported_mode()

        with self._lock:
            if isinstance(request, Apply | Adopt) and self._is_resumed_model_tentative:
                self._model.materialize()  # The peers have learned the same since it was saved.
                self._is_resumed_model_tentative = False
            result = self._store.answer(request)
            is_replaced = result == Adopted() or (
                isinstance(request, RestoreSum) and request.discard_progress
            )
            if is_replaced:
                self._steps.forget_losses()
            self._update_loop()
        if is_replaced and self._loop.can_measure_statistics:
            self._loop.between_steps(self._recompute_statistics)
        if self.starting_point is not None:
            if isinstance(request, Apply):
                self._context.events.queue_merge(kept=True)
        elif isinstance(request, Fingerprint):  # The node requests it after the last entry.
            with self._lock:
                self._restore_outliers()
                self._steps.mark_synchronized()
            self.starting_point = self._find_starting_point()
        return result

    def end_catch_up(self) -> None:
        """From now on, peers' updates are added to a resumed local model, and don't replace it."""
        self._is_resumed_model_tentative = False

    def shared_weights(self) -> Model:
        """Return a copy of the shared model's parameters, in the loop's precision; see `stash`."""
        return self._stash(self._model.shared_parameters)

    def merged_weights(self, max_age_s: float = 0.0) -> Model | None:
        # Rehearsal needs the model that peers get, even before there are any.
        if not self._context.rehearses and (self.is_alone or self._steps.is_stale(max_age_s)):
            return None
        return self._view(self._model.shared_parameters)

    def reading(self) -> AbstractContextManager[object]:
        return self._lock

    def exported_tensors(self) -> dict[str, Source]:
        """Prefer the loop's final model, then the shared model, then the latest local model."""
        if self._latest.final is not None:
            return sources_of(self._latest.final) | self._latest.unshared
        weights = self.merged_weights(max_age_s=math.inf)
        if weights is None:
            local: Model = self._view(self._read_local)
            if self._budget.budget is not None:  # Its steps are counted before the file is written.
                local = stash(local, self._directory)
            return sources_of(local) | self._steps.unshared
        statistics: State = {}
        if self._loop.can_measure_statistics:
            statistics = self._loop.between_steps(lambda: self._loop.statistics_of(weights))
        return sources_of(weights) | self._steps.unshared | statistics

    def _read_local(self, first: int, last: int) -> Tensor:
        """The fragments of a large model come from consecutive steps."""
        with self._lock:
            return self._model.read_ahead(first, last)

    def _view(self, read: Callable[[int, int], Tensor]) -> StreamedModel:
        """Return the named tensors of a flat model, which `read` computes in ranges."""
        return split(self._store.layout.shapes, read)

    def _stash(self, read: Callable[[int, int], Tensor]) -> Model:
        dtypes = self._loop.half_dtypes
        rounded = {
            name: converted(source, dtypes.get(name, source.dtype))
            for name, source in self._view(read).sources.items()
        }
        with self._lock:
            return stash(rounded, self._directory)

    def _prepare_checkpoint(self) -> tuple[dict[str, Source], dict[str, Any]]:
        self._latest.steps = self._loop.steps
        untrained_loss = self._losses.first
        state: dict[str, Any] = {
            "sum": self._digest.hex(),
            "merged": not self.is_alone or self._rounds.is_on_probation,
            "untrained_loss": untrained_loss if math.isfinite(untrained_loss) else None,
        }
        saved = model_tensors(self.exported_tensors())
        with self._lock:
            state["outliers"] = self._rounds.outliers.state_dict()
            if self._rounds.outliers.ignored is not None:
                saved[FILTERED_MODEL] = StreamedTensor(
                    (len(self._model.base),), self._model.base.dtype, self._model.shared_parameters
                )
        return saved, state

    @property
    def is_alone(self) -> bool:
        """True if this node has published all entries so far."""
        return self._steps.is_alone

    # The end of the loop. Its thread calls these after `LoopModel.end`.

    def finish(self, weights: Model | None) -> None:
        """Make the next rounds publish what remains, including the final `weights` if finite.

        They are not copied, so call `release_final_weights` before they change.
        """
        self._final_weights = weights if weights and is_finite(weights) else {}

    def cut_finish_short(self) -> None:
        """See `SparseRounds.cut_finish_short`."""
        with self._lock:
            self._rounds.cut_finish_short()

    def release_final_weights(self) -> None:
        """Release the weights of `finish`, unless a round has read them already."""
        with self._lock:
            if self._final_weights:
                self._final_weights = {}

    def run_waiting_evaluation(self) -> bool:
        """See `LoopModel.run_waiting_evaluation`."""
        return self._loop.run_waiting_evaluation()

    @property
    def has_finished(self) -> bool:
        """True if the last update is published, and was made from the loop's final weights."""
        return self._is_final_model_stored and self._rounds.has_finished

    @property
    def finished_peers(self) -> frozenset[PeerId]:
        """The members whose last update is in the shared model."""
        with self._lock:
            return frozenset(self._rounds.finished_peers)

    @property
    def is_isolated(self) -> bool:
        """True if this node ignores all other members."""
        with self._lock:
            return self._rounds.outliers.is_isolated

    @property
    def has_warning(self) -> bool:
        """True if there is evidence that the shared model is worse than the local model."""
        return self._rounds.outliers.warning is not None

    @property
    def is_on_probation(self) -> bool:
        """True if the shared model stems from a checkpoint that has not proved itself yet."""
        return self._rounds.is_on_probation

    @property
    def code(self) -> SparseCode:
        """The layout of the ledger's entries."""
        return self._model.code

    def entry_counts(self) -> dict[LogId, int]:
        """Return the number of entries of each log in the shared model."""
        with self._lock:
            return dict(self._model.counts)

    def unfiltered_weights(self) -> Model:
        """Like `shared_weights`, but with the updates of ignored members."""
        return self._stash(self._model.unfiltered_parameters)

    @property
    def _missing_max(self) -> float:
        return MISSING_FACTOR_MAX * self._rounds.remainder_target

    @property
    def has_large_remainder(self) -> bool:
        """True if much of the loop's progress is not published."""
        with self._lock:
            remainder, learned = self._model.distances()
        return remainder > self._missing_max * learned

    def is_behind(self, merged: Model, local: Model) -> bool:
        """Return True if `merged` lacks much of the progress of `local`, and has little else.

        That can happen without a remainder, because a member's updates count only with its
        averaging weight. Its peers may not have published the rest yet.
        """
        models = [sources_of(each) for each in (self._model.split(self._model.base), local, merged)]
        products = torch.zeros(2, 2, dtype=torch.float64)
        for name in self._model.shapes:
            for parts in zip(*(pieces(model[name]) for model in models), strict=True):
                initial, own, other = (part.to("cpu", torch.float64) for part in parts)
                differences = torch.stack([own - initial, own - other])
                products += differences @ differences.T
        progress, gap = products.diagonal().sqrt()
        missing = products[0, 1] / progress  # The length of the gap along the progress.
        return bool(missing > self._missing_max * progress and missing > BEHIND_COSINE_MIN * gap)

    def save_local(self, local: Model) -> None:
        """Write the final weights to a file, because the next `join` may load the shared model."""
        path = self._directory / LOCAL_MODEL_FILE
        try:
            write_model(sources_of(local) | self._loop.unshared.copy(), path, {"partial": "yes"})
        except ConfigError as error:
            notify(f"warning: {error}")
        else:
            notify(f"the shared model lacks much of your training; saved your weights in {path}")

    def regression(self, local: Model, merged: Model) -> float:
        """Estimate the fraction of the progress of `local` that `merged` loses; 0 if unknown."""
        model = self._model
        with self._lock:
            outputs = self._steps.outputs([model.base, model.flatten(local), model.flatten(merged)])
        if outputs is None:
            return 0.0
        # Outputs that are masked with infinities say nothing about the weights.
        is_usable = outputs[0].isfinite() & outputs[1].isfinite()
        regression = output_regression(*(output.where(is_usable, 0.0) for output in outputs))
        return math.inf if math.isnan(regression) else regression

    # Startup

    def _choose_initial_weights(self) -> Model:
        """Prefer stored weights, because a later loop may be initialized differently."""
        own_weights = self._latest.take_initial()
        swarm_weights = self._read_swarm_weights()
        path = self._directory / INITIAL_WEIGHTS_FILE
        stored = read_initial_weights(path, self._schema)
        if stored is None and self._settings.resume is not None and path.exists():
            raise self._model_mismatch()
        if not self._starts_over:
            return swarm_weights or stored or own_weights
        if stored is not None:
            notify("starting the swarm over from your weights, and discarding its saved model")
        return own_weights

    def _build_sparse_model(self, initial: Model) -> LoopSparseModel:
        try:
            return LoopSparseModel.starting_from(
                initial,
                self._loop.device,
                log_id(PeerId(self._settings.author), 0),
            )
        except ValueError as error:
            raise ConfigError(
                f"your model does not support sparse updates: {error}",
                code=ErrorCode.UNSUITABLE_MODE,
                subject="mode",
            ) from None

    @property
    def _is_other_run(self) -> bool:
        """True if the checkpoint started from other initial weights."""
        checkpoint = self._checkpoint
        return checkpoint is not None and checkpoint.state.get("sum") != self._digest.hex()

    def _restore_outliers(self) -> None:
        """Keep ignoring the same members. The replayed sum includes their updates."""
        checkpoint = self._checkpoint
        if checkpoint is None or self._is_other_run or self._context.rehearses:
            return
        state = checkpoint.state.get("outliers", {})
        parameters = checkpoint.tensor(FILTERED_MODEL) if "ignored" in state else self._model.base
        self._rounds.outliers.load_state_dict(state, parameters)

    def _find_starting_point(self) -> StartingPoint:
        """Continue from the shared model, or from the last local model if no peer has
        contributed.
        """
        checkpoint = self._checkpoint
        if self._is_other_run or (checkpoint and not checkpoint.fits(self._schema, "model")):
            checkpoint = None
        weights: Model | None = None
        # The user's weights never count as progress: they may hold what the ledger holds too.
        if not self._starts_over:
            weights = self._view(self._model.shared_parameters)
            if checkpoint is not None:
                self._losses.first = checkpoint.state.get("untrained_loss") or math.nan
                # The ledger may have been rolled back since, which the saved model must not undo.
                if self.is_alone and not checkpoint.state.get("merged"):
                    weights = checkpoint.model(self._schema)
                    self._is_resumed_model_tentative = True
        saved_at = None if self._is_other_run or self._starts_over else self._saved_at
        point = self._start_from(weights, checkpoint, steps=self._latest.steps, saved_at=saved_at)
        self._steps.unshared = self._latest.unshared
        return point

    # Rounds

    def _train(self, request: TrainLocally) -> TrainedLocally:
        with self._lock:
            if self._final_weights is not None:
                self._start_finishing(self._final_weights)
            result = self._rounds.train(request, self._loop.interrupt)
            if result.is_partial:  # The next job follows at once, and updates the loop.
                return replace(result, spent=self._budget.spent()) if result.codes else result
            self._update_loop()
        self._context.events.count_round(is_alone=self.is_alone)
        return replace(result, spent=self._budget.spent())

    def _recompute_statistics(self) -> None:
        if not self._loop.ended:  # The model is the user's again.
            self._loop.recompute_local_statistics()

    def _start_finishing(self, weights: Model) -> None:
        self._final_weights = None
        self._is_final_model_stored = self._steps.store_final(weights)
        self._rounds.finish()

    def _take_exchange_s(self) -> float:
        """Return the CPU time that exchanging has taken in both threads since the last call."""
        job_s = self._loop.job_s
        exchange_s = self._exchange_s + job_s - self._job_s
        self._exchange_s = 0.0
        self._job_s = job_s
        return exchange_s

    def _update_loop(self) -> None:
        """Apply new entries to the loop's model, once the ledger has been replayed."""
        if self.starting_point is None:
            return
        try:
            self._steps.synchronize()
        except RuntimeError as error:
            if not self._loop.ended:
                notify(f"could not apply the peers' updates to your model ({error}); will retry")
