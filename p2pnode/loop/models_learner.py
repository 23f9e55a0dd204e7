"""`models` mode for a training loop: merge whole models while the loop keeps running.

The merge works on the copy that peers received. Only the resulting difference is added to the
loop's model, so the steps taken in the meantime are preserved. This is asynchronous SGD with stale
differences (Recht et al. 2011, Hogwild), or elastic averaging (Zhang et al. 2015).

A difference is rolled back if the next losses are much worse. One that is much larger than the
model itself is not even tried, because a few steps on the result would ruin the optimizer's
momentum.
"""

from __future__ import annotations

import logging
import math
import time
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

import torch

from p2pnode.loop.learner import (
    LoopContext,
    LoopLearner,
    StartingPoint,
    last_save_time,
    model_tensors,
    unsupported_mode,
)
from p2pnode.protocols.encoding import tensors, with_encoding
from p2pnode.protocols.encoding.streamed import Source, copy_to_cpu, sources_of
from p2pnode.protocols.encoding.tensors import Model, State
from p2pnode.protocols.merging import rule_named
from p2pnode.protocols.merging.base import ModelReader
from p2pnode.protocols.merging.merger import Merger, adapt_rule
from p2pnode.protocols.merging.permutation import is_permutation_invariant
from p2pnode.training.blob_files import OfferedModel
from p2pnode.training.checkpoint_file import CheckpointFile
from p2pnode.training.merging import merge_files, resolve_inputs
from p2pnode.training.messages import Merge, Merged, Ready, Request, Start, Train, Trained
from p2pnode.training.privacy.loop_budget import LoopBudget

# Momentum did not help training loops, and it can push a parameter beyond the bounds that a loop
# enforces (measured).
MERGE_MOMENTUM = 0.0
TRIAL_STEPS = 5  # Steps after a merge, before it is kept or rolled back.
# The largest difference that is tried, relative to the model's norm. Models with different initial
# weights differ by 1.4, and older models have grown. Not tuned.
MAX_RELATIVE_CHANGE = 10.0
# A younger model accepts any difference: it has nothing to lose, and may have started at zero.
# Not tuned.
MIN_STEPS_FOR_CHANGE_LIMIT = 200

log = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True, kw_only=True)
class _KeptMerge:
    weights: State
    step: int
    monotonic_time: float


class ModelsLoopLearner(LoopLearner):
    """Offers copies of the loop's model to peers and merges theirs. Implements `ModelHost`.

    Raises:
        ConfigError: The data directory holds a model with different layers.
    """

    def __init__(self, context: LoopContext, start: Start, budget: LoopBudget) -> None:
        super().__init__(context, start, budget)
        self._merger: Merger | None = None  # Created at the first merge.
        self._candidate: State = {}  # The result of the merge that is on trial.
        self._is_candidate_applied = False
        self._trial_end_step = 0  # The loop continues while a kept merge is being written.
        self._last_merge: _KeptMerge | None = None
        self._round_steps = 0  # Steps between the last two copies.

        self._latest.weights = copy_to_cpu(self._latest.take_initial())
        try:
            point = self._find_starting_point(start)
            if point.weights is not None:
                tensors.check(self._schema, point.weights)
        except tensors.ModelError:
            raise self._model_mismatch() from None
        weights = dict(point.weights or self._latest.weights)
        self.offered = OfferedModel(self._schema, self._encoding, self._blobs, weights)
        self._latest.update(weights, point.steps)
        self.starting_point = point

    def ready(self) -> Ready:
        schema_digest = with_encoding(self._schema.digest, self._encoding.name)
        return self._make_ready(self.offered.tree, self.offered.size, schema_digest)

    def answer(self, request: Request[Any]) -> Any:
        match request:
            case Train():
                return self._train(request.steps)
            case Merge():
                return self._merge(request)
        raise unsupported_mode()

    def merged_weights(self, max_age_s: float = 0.0) -> State | None:
        merge = self._last_merge
        if merge is None:
            return None
        is_within_two_rounds = self._loop.steps - merge.step <= 2 * self._round_steps
        is_recent = time.monotonic() - merge.monotonic_time < max_age_s
        return merge.weights if is_within_two_rounds or is_recent else None

    def exported_tensors(self) -> dict[str, Source]:
        """Prefer the last merge, without the local steps that followed it."""
        return self._latest_tensors() | (self.merged_weights() or {})

    def _prepare_checkpoint(self) -> tuple[dict[str, Source], dict[str, Any]]:
        return model_tensors(self._latest_tensors()), {}

    def _latest_tensors(self) -> dict[str, Source]:
        latest = self._latest
        return sources_of(latest.final or latest.weights) | latest.unshared

    # Requests

    def _find_starting_point(self, start: Start) -> StartingPoint:
        resume = self._context.resume
        saved_at = last_save_time(start)
        swarm_weights = self._read_swarm_weights()
        weights: State | None = None
        steps = self._latest.steps if resume else 0

        if self._settings.is_invited and saved_at is None:
            initial = swarm_weights or self._latest.weights
            self._write_initial_weights(initial)
            weights = copy_to_cpu(swarm_weights) if swarm_weights and resume else None
        path = self._settings.resume
        checkpoint = None if path is None else CheckpointFile(path)
        fits = checkpoint is not None and checkpoint.fits(self._schema, "model")
        if checkpoint is not None:
            steps = checkpoint.steps
            if resume:
                if not fits:
                    raise self._model_mismatch()
                names = self._latest.weights
                weights = {name: checkpoint.tensor(f"model.{name}") for name in names}
        return self._start_from(
            weights, checkpoint if fits else None, steps=steps, saved_at=saved_at
        )

    def _train(self, steps: int) -> Trained:
        """Wait until the loop has taken `steps` steps, then offer a copy of its model to peers."""
        loop = self._loop
        started = time.perf_counter()
        out = _preallocate(self._latest.weights)
        if self._merger is not None:
            self._merger.begin_steps(self, steps)

        def copy_model() -> tuple[State, int, float, State]:
            return loop.copy(out), loop.steps, self._losses.mean(), loop.unshared.copy()

        # Read this first: if the loop ends after the copy, it sets a count beyond `total_steps`.
        previous_steps = self._latest.steps
        at_step = previous_steps + steps
        weights, total_steps, loss, unshared = loop.between_steps(copy_model, at_step=at_step)
        self._latest.update_unshared(unshared)
        learning_s = time.perf_counter() - started

        new_steps = 0
        write_error = ""
        try:
            new_steps = self._offer(weights, total_steps, previous_steps=previous_steps)
        except tensors.ModelError:
            loss = math.nan
        except OSError as error:
            write_error = f"the model can't be written to {self._blobs}: {error}"
        return Trained(
            digest=self.offered.tree.digest,
            size=self.offered.size,
            steps=new_steps,
            loss=loss,
            leaves=self.offered.tree.levels[0],
            seconds=time.perf_counter() - started,
            learning_s=learning_s,
            write_error=write_error,
            spent=self._budget.spent(),
        )

    def _offer(self, weights: State, total_steps: int, *, previous_steps: int) -> int:
        """Offer `weights` to peers if the privacy budget allows it.

        Return the number of new steps.
        """
        new_steps = total_steps - previous_steps
        tensors.check(self._schema, weights)
        if self._budget.allows():
            self.offered.write(weights)
            self._latest.update(weights, total_steps)
        else:
            new_steps = 0
        self._round_steps = new_steps or self._round_steps
        self._context.events.count_round(is_alone=self._last_merge is None)
        return new_steps

    def _merge(self, request: Merge) -> Merged:
        inputs = resolve_inputs(request.inputs, self._blobs)
        if self._merger is None:
            untrained_loss = self._losses.first
            self._merger = Merger(
                adapt_rule(rule_named(self._settings.merge), self._is_invariant),
                self._schema,
                untrained_loss=untrained_loss,
                tolerance=self._settings.merge_tolerance,
                momentum=MERGE_MOMENTUM,
                evaluate_individually=False,
            )
        return merge_files(
            self._merger,
            self,
            self._encoding,
            request.own_weight,
            inputs,
            self._context.beat,
            judged=request.judged,
        )

    def _is_invariant(self) -> bool:
        """Return True if a copy of the model shows that its hidden units may be permuted."""
        copy_forward = self._budget.disclosure.signal(self._loop.copy_forward)
        if copy_forward is None:
            return False
        try:
            forward = self._loop.between_steps(copy_forward)
            if forward is not None:
                return is_permutation_invariant(self._schema, self._latest.weights, forward)
        except Exception:  # A copy of a user's model may not work by itself.
            log.debug("merging the loop's model without aligning hidden units", exc_info=True)
        return False

    # The `ModelHost` interface

    def shared(self) -> State:
        """Return the copy that peers received, not the loop's live tensors."""
        return self._latest.weights

    def published_reader(self) -> ModelReader:
        return self.offered.reader()

    def change(self, how: Callable[[State], None]) -> None:
        """Apply `how` to the latest copy, and add the difference to the loop's model."""
        weights = self._latest.weights
        changed = {name: value.clone() for name, value in weights.items()}
        how(changed)
        delta = {name: value.sub_(weights[name]) for name, value in changed.items()}
        backup = _preallocate(delta)
        self._loop.between_steps(lambda: self._loop.add(delta, backup))
        self._loop.commit()

    def replace(self, merged: State) -> tuple[float, float]:
        """Put `merged` on trial in the loop's model.

        Returns:
            The loop's mean loss after and before the change. Both are 0 if the loop reports no
            losses or is private, and NaN if the change could not be tried.
        """
        loop = self._loop
        self._candidate = merged
        self._is_candidate_applied = False
        delta = {name: value - self._latest.weights[name] for name, value in merged.items()}
        if not self._is_safe_to_try(delta):
            return math.nan, math.nan
        backup = _preallocate(delta)

        def apply() -> tuple[float, int]:
            loss = loop.mean_loss()
            loop.add(delta, backup)
            loop.clear_losses()
            return loss, loop.steps

        loss_before, step = loop.between_steps(apply)
        loss_after, self._trial_end_step = loop.between_steps(
            lambda: (loop.mean_loss(), loop.steps), at_step=step + TRIAL_STEPS
        )
        if loop.ended:
            return math.nan, math.nan
        self._is_candidate_applied = True
        losses = self._budget.disclosure.signal((loss_after, loss_before))
        if losses is None or math.isnan(loss_before):
            return 0.0, 0.0
        return losses

    def roll_back(self) -> None:
        self._candidate = {}
        if self._is_candidate_applied:
            self._loop.between_steps(self._loop.roll_back)
            self._context.events.queue_merge(kept=False)

    def keep(self) -> None:
        self.offered.write(self._candidate)
        self._loop.commit()
        self._latest.update(self._candidate, self._latest.steps)
        self._last_merge = _KeptMerge(
            weights=self._candidate, step=self._trial_end_step, monotonic_time=time.monotonic()
        )
        self._context.events.queue_merge(kept=True)

    def loss_of(self, model: Model) -> float:
        """Return NaN: there is no data on which to evaluate another model."""
        return math.nan

    def _is_safe_to_try(self, delta: State) -> bool:
        if self._latest.steps < MIN_STEPS_FOR_CHANGE_LIMIT:
            return True
        return _norm(delta) <= MAX_RELATIVE_CHANGE * _norm(self._latest.weights)


def _preallocate(like: State) -> State:
    """Allocate and touch the memory for a copy in this thread, so that the loop need not."""
    return {name: torch.empty_like(value).fill_(0) for name, value in like.items()}


def _norm(state: State) -> float:
    """Return the L2 norm of all tensors together. It is not finite if any value is not."""
    return math.sqrt(sum(float(value.float().square().sum()) for value in state.values()))
