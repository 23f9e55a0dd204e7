"""One run of `p2pnode tune`: train the adapter, evaluate it, and save the results.

The output directory gets two adapters: `shared/` holds the swarm's shared model, and `local/` holds
the local model after this member's last step.
"""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import datasets
import torch
from peft import set_peft_model_state_dict
from safetensors.torch import load_file
from transformers import (
    PrinterCallback,
    ProgressCallback,
    TrainerCallback,
)
from trl import SFTConfig, SFTTrainer

from p2pnode.errors import ConfigError, ErrorCode
from p2pnode.loop.ending import publish_final_model
from p2pnode.loop.learner import StartingPoint
from p2pnode.loop.notices import notify
from p2pnode.loop.outcome import Outcome
from p2pnode.loop.sparse_learner import SparseLoopLearner
from p2pnode.loop.swarm import Swarm
from p2pnode.monitoring.client import ask
from p2pnode.recipes.tuning.examples import Example, split_to_fit
from p2pnode.recipes.tuning.private_training import PrivateTraining
from p2pnode.recipes.tuning.saved_adapter import save_adapter
from p2pnode.recipes.tuning.scoring import Quiz
from p2pnode.training.privacy.loop_budget import LoopBudget

SHARED_DIRECTORY = "shared"
LOCAL_DIRECTORY = "local"
SAVE_WHILE_TRAINING_S = 30.0
POLL_INTERVAL_S = 1.0
MAX_POLLS = 20


class TuningSwarm(Swarm):
    """A `Swarm` whose messages refer to the command's flags, not to `join`'s arguments."""

    _next_save_at = -math.inf

    def step(self, loss: torch.Tensor | float | None = None) -> None:
        """Exchange updates, and save both adapters periodically for `p2pnode predict`."""
        super().step(loss)
        if time.monotonic() >= self._next_save_at:
            save_adapter(self.model, self.directory.parent / LOCAL_DIRECTORY)
            with self.merged():
                save_adapter(self.model, self.directory.parent / SHARED_DIRECTORY)
            self._next_save_at = time.monotonic() + SAVE_WHILE_TRAINING_S

    def finish(self) -> None:
        """End training and publish the remainder. Peers' updates still reach the shared model."""
        if not publish_final_model(self._learner, self.directory, self._loop.end()):
            notify("could not publish the last steps, so the shared adapter lacks them")

    def leave(self) -> None:
        """Leave at once. The last checkpoint, which `p2pnode export` reads, is the shared model."""
        self._alerts.is_leaving = True
        local = self._loop.end()
        self._shut_down(self._learner.merged_weights(max_age_s=math.inf) or local)

    @property
    def budget(self) -> LoopBudget:
        """The privacy budget. It imposes no limit unless the swarm has a `step_counter`."""
        assert self._trainer is not None, "tuning runs in a single process"
        return self._trainer.budget

    @property
    def _learner(self) -> SparseLoopLearner:
        assert self._trainer is not None, "tuning runs in a single process"
        learner = self._trainer.learner
        assert isinstance(learner, SparseLoopLearner), "tuning sets the mode"
        return learner

    def _report_outcome(self, outcome: Outcome) -> Outcome:
        self.outcome = outcome
        return outcome

    def _report_starting_point(self, point: StartingPoint, *, changed: bool, resume: bool) -> None:
        if self.steps:
            notify(
                f"resuming from step {self.steps:,} in {self.directory.parent}; use another --out "
                "to start over"
            )


class _SwarmStepCallback(TrainerCallback):  # type: ignore[misc]
    def __init__(self, swarm: Swarm, on_step: Callable[[], None]) -> None:
        self._swarm = swarm
        self._on_step = on_step

    def on_step_end(self, *args: object, **kwargs: object) -> None:
        self._swarm.step()
        self._on_step()


class TuningSession:
    """Trains the adapter of a swarm's model on local examples.

    Args:
        swarm: The swarm handle, whose model is a PEFT model.
        tokenizer: The model's tokenizer.
        training: The training examples.
        validation: The held-out examples.
        out: The output directory.
        batch_size: Examples per step.
        learning_rate: AdamW's learning rate.
        max_length: Examples are truncated to this many tokens.

    Attributes:
        private: The training by DP-SGD, or None if the node has no privacy budget.

    Raises:
        ConfigError: Truncation leaves no training or no validation example, or the privacy budget
            is too small for its steps.
    """

    def __init__(
        self,
        swarm: TuningSwarm,
        tokenizer: Any,
        *,
        training: list[Example],
        validation: list[Example],
        out: Path,
        batch_size: int,
        learning_rate: float,
        max_length: int,
    ) -> None:
        self.swarm = swarm
        self.tokenizer = tokenizer
        self.out = out
        self._model: Any = swarm.model
        self._quiz = Quiz(validation, tokenizer)
        self._base_result: dict[str, Any] | None = None
        dtype = next(swarm.model.parameters()).dtype
        self._arguments = SFTConfig(
            str(out),
            per_device_train_batch_size=batch_size,
            per_device_eval_batch_size=batch_size,
            learning_rate=learning_rate,
            max_length=max_length,
            bf16=dtype == torch.bfloat16,
            fp16=dtype == torch.float16,
            lr_scheduler_type="constant",
            report_to=[],
            save_strategy="no",
            logging_strategy="no",
            prediction_loss_only=True,
            seed=swarm.steps,
            dataloader_pin_memory=False,
        )
        declared = len(training)  # As the swarm handle was given it.
        training = split_to_fit(training, tokenizer, max_length)
        validation = split_to_fit(validation, tokenizer, max_length)
        datasets.disable_progress_bars()
        self._trainer = SFTTrainer(
            swarm.model,
            self._arguments,
            train_dataset=datasets.Dataset.from_list(training),
            eval_dataset=datasets.Dataset.from_list(validation),
            processing_class=tokenizer,
        )
        self._check_truncation(len(training) + len(validation), max_length)
        # These write to stdout, which is reserved for the results.
        self._trainer.remove_callback(PrinterCallback)
        self._trainer.remove_callback(ProgressCallback)
        self.private: PrivateTraining | None = None
        if swarm.budget.disclosure.is_private:
            self.private = PrivateTraining(swarm, swarm.budget, self._trainer, declared=declared)

    def catch_up(self) -> None:
        """Wait a limited time for peers, and apply the updates that they have published."""
        ask(self.swarm.directory, {"do": "pause"})
        notify(f"looking for peers for up to {MAX_POLLS * POLL_INTERVAL_S:.0f} s")
        for _ in range(MAX_POLLS):
            self.swarm.idle(POLL_INTERVAL_S)
            status = self.swarm.status()
            if status.peers and status.ledger and not status.ledger.missing:
                self.swarm.idle(POLL_INTERVAL_S)
                break
        ask(self.swarm.directory, {"do": "resume"})

    def train(self, steps: int, on_step: Callable[[], None]) -> None:
        """Train until this member has taken `steps` steps, counting earlier runs.

        Both adapters are saved afterward, even after Ctrl-C.
        """
        local = self.out / LOCAL_DIRECTORY
        if steps > self.swarm.steps:
            self._arguments.max_steps = steps - self.swarm.steps
            self._trainer.add_callback(_SwarmStepCallback(self.swarm, on_step))
            try:
                self._trainer.train()
            finally:
                save_adapter(self._model, local)
                self.save_shared()
        elif not local.exists():
            save_adapter(self._model, local)

    def train_privately(self, on_step: Callable[[], None]) -> None:
        """Spend the rest of the privacy budget. Both adapters are saved, even after Ctrl-C."""
        assert self.private is not None, "the node has a privacy budget"
        local = self.out / LOCAL_DIRECTORY
        steps_before = self.swarm.steps
        try:
            self.private.train(on_step)
        finally:
            if self.swarm.steps > steps_before or not local.exists():
                save_adapter(self._model, local)
            self.save_shared()

    def save_shared(self) -> None:
        """Save the shared adapter."""
        with self.swarm.merged():
            save_adapter(self._model, self.out / SHARED_DIRECTORY)

    def evaluate(self) -> dict[str, Any]:
        """Evaluate the base model, and each adapter that has been trained.

        Returns:
            The keys of `Quiz.describe`. For `base`, for `local` after this member's first step, and
            for `shared` after any member's: the validation `loss` in nats per token, and the keys
            of `Quiz.ask`.
        """
        if self._base_result is None:
            with self._model.disable_adapter():
                self._base_result = self._evaluate_current_weights()
        results = self._quiz.describe() | {"base": self._base_result}
        if self.swarm.steps:
            with self._saved_local_adapter():
                results["local"] = self._evaluate_current_weights()
        if self.swarm.steps or not self.swarm._learner.is_alone:
            with self.swarm.merged() as metrics:
                results["shared"] = self._evaluate_current_weights()
                metrics["loss"] = results["shared"]["loss"]
        return results

    def _evaluate_current_weights(self) -> dict[str, Any]:
        loss = self._trainer.predict(self._trainer.eval_dataset).metrics["test_loss"]
        return {"loss": round(loss, 4), **self._quiz.ask(self._model)}

    def _check_truncation(self, num_examples: int, max_length: int) -> None:
        # trl has already dropped the examples whose answer is cut off entirely.
        kept = (self._trainer.train_dataset, self._trainer.eval_dataset)
        num_complete = sum(len(ids) < max_length for part in kept for ids in part["input_ids"])
        if num_complete == num_examples:
            return
        message = (
            f"{num_examples - num_complete} examples are truncated or dropped; raise --max-length"
        )
        if not all(kept):
            raise ConfigError(message, code=ErrorCode.EXAMPLES_TOO_LONG, subject="--max-length")
        notify(message)

    @contextmanager
    def _saved_local_adapter(self) -> Iterator[None]:
        """Temporarily load the adapter in `local/`, if there is one."""
        backup = self.swarm._swap_in_merged()  # Called only for its backup.
        self.swarm._restore_local(backup)
        path = self.out / LOCAL_DIRECTORY / "adapter_model.safetensors"
        try:
            if path.exists():
                set_peft_model_state_dict(self._model, load_file(path))
            yield
        finally:
            self.swarm._restore_local(backup)
