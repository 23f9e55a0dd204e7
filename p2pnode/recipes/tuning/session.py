"""One run of `p2pnode tune`: train the adapter, evaluate it, and save the results.

The output directory gets two adapters: `shared/` holds the swarm's shared model, and `local/` holds
the local model after this member's last regular step. Rehearsal changes only `shared/`.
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
from peft import get_peft_model_state_dict, set_peft_model_state_dict
from safetensors.torch import load_file
from trl import SFTConfig, SFTTrainer

from p2pnode.errors import ConfigError, ErrorCode
from p2pnode.loop.rehearsal import RehearsalResult
from p2pnode.loop.swarm import Swarm
from p2pnode.notices import notify
from p2pnode.recipes.tuning.examples import Example, split_to_fit
from p2pnode.recipes.tuning.optimization import TuningOptimization, default_learning_rate
from p2pnode.recipes.tuning.private_training import PrivateTraining
from p2pnode.recipes.tuning.saved_adapter import (
    ADAPTER_FILE,
    LOCAL_DIRECTORY,
    SHARED_DIRECTORY,
    save_adapter,
)
from p2pnode.recipes.tuning.scoring import Quiz
from p2pnode.recipes.tuning.stopping import TuningEarlyStopping

SAVE_WHILE_TRAINING_S = 30.0


class TuningSession:
    """Trains the adapter of a swarm's model on local examples.

    Args:
        swarm: The swarm handle, whose model is a PEFT model.
        tokenizer: The model's tokenizer.
        training: The training examples.
        validation: The held-out examples.
        out: The output directory.
        batch_size: Examples per step.
        learning_rate: AdamW's learning rate. The default depends on the model's width.
        max_length: Examples are truncated to this many tokens.

    Attributes:
        stopping: Decides when training without a number of steps ends.
        private: The training by DP-SGD, or None if the node has no privacy budget.

    Raises:
        ConfigError: Truncation leaves no training or no validation example, or the privacy budget
            is too small for its steps.
    """

    def __init__(
        self,
        swarm: Swarm,
        tokenizer: Any,
        *,
        training: list[Example],
        validation: list[Example],
        out: Path,
        batch_size: int,
        learning_rate: float | None,
        max_length: int,
    ) -> None:
        self.swarm = swarm
        self.tokenizer = tokenizer
        self.out = out
        self._model: Any = swarm.model
        self._quiz = Quiz(validation, tokenizer)
        self._base_result: dict[str, Any] | None = None
        dtype = next(swarm.model.parameters()).dtype
        if learning_rate is None:
            learning_rate = default_learning_rate(self._model)
        arguments = SFTConfig(
            str(out),
            per_device_train_batch_size=batch_size,
            learning_rate=learning_rate,
            max_length=max_length,
            bf16=dtype == torch.bfloat16,
            fp16=dtype == torch.float16,
            report_to=[],
            seed=swarm.steps,
            dataloader_pin_memory=False,
        )
        declared = len(training)  # The sample count that was passed to the swarm handle.
        training = split_to_fit(training, tokenizer, max_length)
        validation = split_to_fit(validation, tokenizer, max_length)
        datasets.disable_progress_bars()
        self._trainer = SFTTrainer(
            swarm.model,
            arguments,
            train_dataset=datasets.Dataset.from_list(training),
            eval_dataset=datasets.Dataset.from_list(validation),
            processing_class=tokenizer,
        )
        self._check_truncation(len(training) + len(validation), max_length)
        self._optimization = TuningOptimization(self._trainer)
        self._next_save_at = -math.inf
        self._saved_ledger: str | None = None  # The digest of the ledger that `shared/` holds.
        self.stopping = TuningEarlyStopping(
            self._optimization.validation_loss,
            training,
            swarm.run.directory,
            steps_per_pass=math.ceil(len(training) / batch_size),
            has_short_answers=self._optimization.has_short_answers,
        )
        self.private: PrivateTraining | None = None
        if swarm.budget.disclosure.is_private:
            self.private = PrivateTraining(swarm, swarm.budget, self._trainer, declared=declared)

    @property
    def regular_steps(self) -> int:
        """This member's steps in this run, without those of rehearsal."""
        return max(0, self.swarm.steps - self.swarm.rehearsal_steps)

    def train(self, steps: int | None, on_step: Callable[[], None]) -> None:
        """Train, and then save both adapters, even after Ctrl-C.

        Args:
            steps: The swarm's `regular_steps` at which to stop. With None, training ends when the
                validation loss has stopped improving.
            on_step: Called after each step.
        """

        def is_done() -> bool:
            if steps is None:
                return self.stopping.has_converged
            return self.regular_steps >= steps

        with self._saving_adapters():
            while not is_done():
                self._step(is_regular=True)
                if steps is None:
                    self.stopping.on_step()
                on_step()

    def rehearse(self, on_step: Callable[[], None], *, wait_s: float) -> RehearsalResult:
        """Call `Swarm.rehearse`, and save the shared adapter if it has changed, even after Ctrl-C.

        Args:
            on_step: Called after each step.
            wait_s: How long to wait for the other members.
        """

        def train(steps: int) -> None:
            for _ in range(steps):
                self._step(is_regular=False)
                on_step()

        try:
            result = self.swarm.rehearse(train, self._optimization.training_loss, wait_s=wait_s)
        except KeyboardInterrupt:
            self.save_shared()
            raise
        progress = self.swarm.progress()
        if progress.ledger is None or progress.ledger.ledger != self._saved_ledger:
            self._saved_ledger = progress.own.model.hex()
            self.save_shared()
        return result

    def train_privately(self, on_step: Callable[[], None]) -> None:
        """Spend the rest of the privacy budget. Both adapters are saved, even after Ctrl-C."""
        assert self.private is not None, "the node has a privacy budget"

        def after_step() -> None:
            self._save_if_due(is_regular=True)
            on_step()

        with self._saving_adapters():
            self.private.train(after_step)

    def save_shared(self) -> None:
        """Save the shared adapter."""
        with self.swarm.shared():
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
        ledger = self.swarm.progress().ledger
        if self.swarm.steps or (ledger is not None and ledger.entries > ledger.own_steps):
            with self.swarm.shared() as metrics:
                results["shared"] = self._evaluate_current_weights()
                if self.swarm.steps:  # Or `status` would show this loss throughout training.
                    metrics["loss"] = results["shared"]["loss"]
        return results

    def _step(self, *, is_regular: bool) -> None:
        self._optimization.step()
        self.swarm.step()
        self._save_if_due(is_regular=is_regular)

    def _save_if_due(self, *, is_regular: bool) -> None:
        """Save periodically, for `p2pnode predict`."""
        if time.monotonic() >= self._next_save_at:
            if is_regular:
                save_adapter(self._model, self.out / LOCAL_DIRECTORY)
            self.save_shared()
            self._next_save_at = time.monotonic() + SAVE_WHILE_TRAINING_S

    @contextmanager
    def _saving_adapters(self) -> Iterator[None]:
        local = self.out / LOCAL_DIRECTORY
        steps_before = self.swarm.steps
        try:
            yield
        finally:
            if self.swarm.steps > steps_before or not local.exists():
                save_adapter(self._model, local)
            self.save_shared()

    def _evaluate_current_weights(self) -> dict[str, Any]:
        loss = self._optimization.validation_loss()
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
        current = get_peft_model_state_dict(self._model, save_embedding_layers=False)
        backup = {name: value.clone() for name, value in current.items()}
        path = self.out / LOCAL_DIRECTORY / ADAPTER_FILE
        try:
            if path.exists():
                set_peft_model_state_dict(self._model, load_file(path))
            yield
        finally:
            set_peft_model_state_dict(self._model, backup)
