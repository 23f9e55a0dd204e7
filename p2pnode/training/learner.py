"""Learner in the training process: trains, merges and evaluates the model, and hands it over as
files.

Owns the model. Must never hand over a model that isn't finite, nor replace its own by one. The
models that it merges come from strangers: shapes, types and values are checked by
`p2pnode.protocols.encoding.tensors` and the merge rule before anything is touched. A full disk ends
nothing: a model that can't be handed over is trained on, and tried again.

After a merge the optimizer keeps its momentum: the merged model is near the old one and momentum is
what lets sparse exchanges pay (measured: digits, 4 nodes, Dirichlet 0.3, see `tasks/digits.py`).
"""

from __future__ import annotations

import math
import threading
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import torch
from torch import nn

from p2pnode.config.privacy import parse_private
from p2pnode.errors import ConfigError, DiskError
from p2pnode.protocols.encoding import encoding_named, settled, tensors, with_encoding
from p2pnode.protocols.encoding.outline import ENTRIES
from p2pnode.protocols.encoding.tensors import State
from p2pnode.protocols.merging import rule_named
from p2pnode.protocols.merging.adaptive import Adaptive
from p2pnode.protocols.merging.base import MergeRule
from p2pnode.protocols.merging.merger import Merger, adapt_rule, is_sound, without_alignment
from p2pnode.protocols.sparse.model import SparseModel
from p2pnode.protocols.sparse.outliers import ModelComparison
from p2pnode.protocols.wire.identity import PeerId, log_id
from p2pnode.protocols.wire.merkle import Tree
from p2pnode.storage.directory import SWARM_WEIGHTS_FILE
from p2pnode.storage.safetensors import COMPLEX
from p2pnode.tasks.classes import class_names
from p2pnode.tasks.evaluation import (
    device_named,
    evaluate_module,
    evaluation_batch,
    mean_loss,
    metric_of,
    outputs_of,
    placed,
    useless_samples,
    validation_indices,
)
from p2pnode.tasks.loading import make
from p2pnode.tasks.running_statistics import measure_statistics, remember, statistics_of
from p2pnode.tasks.samples import Batch, Samples
from p2pnode.tasks.sharing import shared_schema
from p2pnode.tasks.task import Shard, Task
from p2pnode.training.blob_files import load_blob
from p2pnode.training.checkpoint_file import (
    FROM_ONE_MODEL,
    CheckpointFile,
    open_checkpoint,
    write_checkpoint,
)
from p2pnode.training.initial_weights import read_initial_weights, write_initial_weights
from p2pnode.training.local_steps import LocalSteps
from p2pnode.training.merging import MergeInputs, merge_files
from p2pnode.training.messages import (
    AccountPrivacy,
    CheckpointResult,
    Evaluation,
    Merged,
    PrivacySpent,
    Ready,
    Trained,
    TrainedLocally,
    TrainerSettings,
    TrainLocally,
)
from p2pnode.training.mode import resolve_mode
from p2pnode.training.model_files import copy_state, load_state, partial_metadata, save_model
from p2pnode.training.packing import Tensors
from p2pnode.training.personal import personalize
from p2pnode.training.privacy.budget import CHECKPOINT_KEY, Budget, open_budget
from p2pnode.training.privacy.dp_sgd import PrivateSteps, check_private
from p2pnode.training.rng_state import restore_rng_state, save_rng_state
from p2pnode.training.sparse import SparseLearner
from p2pnode.training.sum_file import compatibility_digest, ledger_scope
from p2pnode.training.sum_learner import SumLearner
from p2pnode.training.task_model import TaskModel
from p2pnode.training.trial import try_task
from p2pnode.training.validation import ValidationSet
from p2pnode.training.watchdog import Heartbeat
from p2pnode.training.zeroth_order import ZerothOrderLearner, spsa_model

MERGED = "merged"  # in a checkpoint: the last merged model, if steps were made since
# Each merge takes as many passes without gradient, twice: about 3 steps' time.
VALIDATION_BATCHES_MAX = 4


class Learner:
    """Learner of one task. `at`: a blob and its steps, from which a restarted process goes on.

    `interrupt`: set by another thread to end local steps after the present one, from then on.
    `heartbeat`: gets a beat after each piece of work.
    """

    def __init__(
        self,
        settings: TrainerSettings,
        blobs: Path,
        at: tuple[Path, int] | None,
        interrupt: threading.Event | None = None,
        heartbeat: Heartbeat | None = None,
    ) -> None:
        """Load task and model.

        Raises ConfigError for a bad task, device, merge rule, file to resume from or disk.
        """
        torch.set_num_threads(settings.threads)
        self.settings = settings
        self.blobs = blobs
        self.interrupt = interrupt or threading.Event()
        self.heartbeat = heartbeat or Heartbeat()
        self.device = device_named(settings.device)
        # Else a beat would stand for queued kernels, not for finished work.
        if self.device.type == "cuda":
            self.heartbeat.wait_for_device = lambda: torch.cuda.synchronize(self.device)
        rule = merge_rule(settings.merge)
        self.warnings: list[str] = []  # about the resumed state, for people
        self.shard = Shard(
            settings.shard_index, settings.shard_count, settings.shard_seed, settings.alpha
        )
        self.task = make(settings.task, self.shard, settings.init_seed, settings.mode != "scalars")
        chosen = resolve_mode(
            settings.mode,
            self.task.model,
            has_reward=bool(self.task.reward),
            shares_all=self.task.share is None,
        )
        self.settings = settings = replace(settings, mode=chosen)
        first_order = settings.mode != "scalars"
        self.budget = self._budget(first_order)
        self.encoding = encoding_named(settled(settings.encoding, settings.mode))
        model = placed(self.task, self.device)
        self.test = Samples.of(self.task, "test_data", self.device)
        self.samples = samples = Samples.of(self.task, "train_data", self.device)
        known = (
            settings.task,
            self.task,
            self.shard,
            samples,
            self.test,
            self.heartbeat,
            settings.resume,
        )
        # As the task made it: a teacher that follows the model soon changes.
        base = tensors.frozen_digest(model)
        tried = try_task(*known) if first_order else None
        self.schema = shared_schema(self.task, tried.learned if tried else (), base)
        # Of the tensors that peers get.
        self.names = frozenset(spec.name for spec in self.schema.tensors)
        if settings.is_invited:
            self._begin_as_the_creator(model)
        self.validation, untrained_loss = (
            ([], 0.0) if self.budget else self._validation_batches(model)
        )
        self.merger = self._merger(rule, untrained_loss)
        self.isolated_baseline = (
            self._isolated_baseline(model) if settings.evaluate_alone and first_order else None
        )
        handed = load_blob(model, self.schema, self.encoding, at)
        saved = open_checkpoint(settings, self.schema, self.warnings, needed=handed is None)
        steps = 0
        if handed is not None and at is not None:
            steps = at[1]
            if saved is not None:
                saved.into(
                    {
                        name: live
                        for name, live in tensors.state_of(model).items()
                        if name not in self.names
                    },
                    "model",
                )
            measure_statistics(model, self.validation)
        elif saved is not None and settings.mode not in FROM_ONE_MODEL:
            steps = saved.steps
            saved.into(tensors.state_of(model), "model")
        self.local = self._local_steps_of(self.task, steps, self.budget)
        # Tensors of the last merged model that peers don't get (`Merger.last`).
        self._merged_home: State = {}
        # Dropout and the like.
        torch.manual_seed(int(_random(settings, 5, steps).integers(1 << 62)))
        self._searched_tests = False
        # steps that peers know of, seconds spent on those they don't
        self._handed_steps = steps
        self._unhanded_s = 0.0
        self.sparse: SparseLearner | None = None
        self.code = ""
        self.agreed = with_encoding(self.schema.digest, self.encoding.name)
        beat = self.heartbeat.beat
        self.host = TaskModel(
            self.local, self.schema, self.encoding, blobs, self.validation, beat, handed
        )
        self.ledger = None if settings.mode == "models" else self._use_ledger(model)
        if saved is not None:
            try:
                self._load_training_state(saved)
            except ConfigError as error:
                if handed is None:
                    raise
                self.warnings.append(str(error))

    @property
    def tree(self) -> Tree:
        """Merkle tree of the model that peers get."""
        return self.host.offered.tree

    def _begin_as_the_creator(self, model: nn.Module) -> None:
        """Put the swarm's initial weights into `model` if a member has sent them, and keep them for
        newcomers.
        """
        directory = self.blobs.parent
        load_state(model, read_initial_weights(directory / SWARM_WEIGHTS_FILE, self.schema) or {})
        with suppress(DiskError):  # a node learns with a full disk too
            write_initial_weights(
                directory, model, self.schema, tensors.state_of(model, self.names)
            )

    def _budget(self, first_order: bool) -> Budget | None:
        """Return the privacy budget, if any.

        With a budget no choice that peers can notice may depend on local data.
        """
        private = self.settings.private or parse_private(self.task.private)
        if private is not None:
            check_private(self.task, first_order)
        return open_budget(private, self.blobs.parent, self.settings)

    def _merger(self, rule: MergeRule, untrained_loss: float) -> Merger:
        model = self.task.model
        settings = self.settings
        if self.budget is not None:
            rule = without_alignment(rule)
        elif settings.mode == "models":
            outputs = outputs_of(model, self.validation[0].inputs)
            rule = adapt_rule(rule, self.schema, tensors.state_of(model, self.names), outputs)
        return Merger(
            rule,
            self.schema,
            untrained_loss=untrained_loss,
            tolerance=settings.merge_tolerance,
            momentum=settings.merge_momentum,
            evaluate_individually=True,
        )

    def _local_steps_of(self, task: Task, steps: int, budget: Budget | None = None) -> LocalSteps:
        if budget is None:
            made = LocalSteps(
                task,
                task.model,
                self.samples,
                _random(self.settings, 3, steps),
                self.interrupt,
                self.heartbeat,
            )
        else:
            # Peers know the shard's seed.
            self.shard.rng.bit_generator.state = np.random.default_rng().bit_generator.state
            made = PrivateSteps(task, self.samples, budget, self.interrupt, self.heartbeat)
        made.steps = steps
        return made

    def spent(self, asked: AccountPrivacy | None = None) -> PrivacySpent | None:
        """Return the state of the privacy budget, if any; see `AccountPrivacy`.

        Raises DiskError.
        """
        return self.local.spent(asked) if isinstance(self.local, PrivateSteps) else None

    def _isolated_baseline(self, model: nn.Module) -> LocalSteps:
        """Make a copy that never merges, from a second task: the optimizer may take its parameters
        from the task's own model.
        """
        settings = self.settings
        twin = make(settings.task, replace(self.shard), settings.init_seed)
        if {*map(id, twin.model.parameters())} & {
            id(value) for value in model.parameters() if value.requires_grad
        }:
            raise ConfigError(
                "evaluate_alone needs a second model; make the model inside the task's function."
            )
        placed(twin, self.device)
        load_state(twin.model, tensors.state_of(model))
        return self._local_steps_of(twin, 0)

    def _validation_batches(self, model: nn.Module) -> tuple[list[Batch], float]:
        """Return batches of local samples to judge merged models by, as large as the task allows,
        and the loss of `model`.
        """
        samples = self.samples
        size = evaluation_batch(self.task)
        indices = validation_indices(
            len(samples), _random(self.settings, 4), VALIDATION_BATCHES_MAX * size
        ).tolist()
        while True:
            batches = list(
                samples.readable(indices[at : at + size] for at in range(0, len(indices), size))
            )
            loss = mean_loss(self.task, model, batches)
            useless = (
                {}
                if math.isfinite(loss)
                else useless_samples(self.task, model, samples, indices, self.heartbeat.beat)
            )
            if not useless:
                return batches, loss
            samples.left_out |= useless
            indices = samples.kept(indices)

    def _use_ledger(self, model: nn.Module) -> SumLearner:
        """Define the common parameters, from now on, as those of the model that was just written
        plus a sum of entries.
        """
        settings = self.settings
        beat = self.heartbeat.beat
        if settings.mode == "sparse":
            if self.task.share is not None:
                raise ConfigError(
                    f"task '{settings.task}' keeps parameters at home (share); set mode to models "
                    "for that."
                )
            try:
                sparse = SparseModel(
                    model, log_id(PeerId(settings.author), 0), settings.byzantine_max
                )
            except ValueError as error:
                raise ConfigError(
                    f"task '{settings.task}' can't learn by sparse updates: {error}."
                ) from None
            self.code = sparse.code.name
            self.agreed = compatibility_digest(
                self.schema, self.code.encode(), sparse.live, self.tree.digest
            )
            scope = ledger_scope(settings.swarm, self.agreed)
            held_out = ValidationSet(self.task, model, self.test, _random(settings, 9))
            compare = lambda values: (  # noqa: E731
                ModelComparison(0.0) if self.budget else held_out.compare(sparse.shown(values))
            )
            self.sparse = SparseLearner(
                sparse, self.local, scope, self.blobs, beat, settings.cycle_s, compare=compare
            )
            return self.sparse
        driver = spsa_model(
            self.task, model, settings.task, settings.swarm, settings.author, settings.byzantine_max
        )
        # A mapping of the file: in memory it would be a second model.
        driver.rebase(self.host.published_reader()())
        self.code = driver.recipe.code
        self.agreed = compatibility_digest(
            self.schema, driver.recipe.digest, driver.live, self.tree.digest
        )
        return ZerothOrderLearner(
            self.task,
            driver,
            self.samples,
            ledger_scope(settings.swarm, self.agreed),
            self.blobs,
            beat,
        )

    def ready(self) -> Ready:
        """Return the answer to `Start`."""
        metric = metric_of(self.task)
        return Ready(
            schema_digest=self.agreed,
            size=self.host.offered.size,
            size_max=self.encoding.size_max(self.schema),
            parameters=sum(p.numel() for p in self.local.model.parameters() if p.requires_grad),
            samples=len(self.samples),
            batch_size=self.task.batch_size,
            device=str(self.device),
            digest=self.tree.digest,
            leaves=self.tree.levels[0],
            steps=self.local.steps,
            metric=metric.name,
            is_share=metric.percent,
            lower_is_better=metric.lower_is_better,
            outline=(*self.schema.outline, f"{ENTRIES} {self.code}")
            if self.code
            else self.schema.outline,
            code=self.code,
            warnings=tuple(self.warnings),
            mode=self.settings.mode,
            classes=() if self.budget else class_names(self.task),
            spent=self.spent(),
        )

    def train(self, steps: int, age: int = 0) -> Trained:
        """Make local steps.

        After a divergence the model goes back, with a fresh optimizer, and the loss is NaN.

        A model that can't be written is trained on, and handed over with all its steps when there
        is room.
        """
        began = time.perf_counter()
        write_error = ""
        host = self.host
        self._merged_home = self._state_at_home() if self.merger.is_merged else {}
        self.merger.begin_steps(host, steps)
        loss = self.local.learn(steps, age)
        learning_s = time.perf_counter() - began
        if math.isfinite(loss) and is_sound(self.schema, host.shared()):
            try:
                host.keep()
            except OSError as error:
                write_error = f"the model can't be written to {self.blobs}: {error}"
        else:
            loss = math.nan
            host.go_back()
        seconds = self._unhanded_s + time.perf_counter() - began
        done = 0 if write_error else self.local.steps - self._handed_steps
        self._unhanded_s = seconds if write_error else 0.0
        self._handed_steps += done
        return Trained(
            *(self.tree.digest, host.offered.size, done, loss),
            leaves=self.tree.levels[0],
            seconds=seconds,
            samples=len(self.samples) - len(self.samples.left_out),
            trouble=self.local.trouble,
            write_error=write_error,
            learning_s=learning_s,
            spent=self.spent(),
        )

    def merge(self, own_weight: float, inputs: MergeInputs, *, judged: bool = True) -> Merged:
        """Merge the valid models of `inputs`.

        Keep the result if the gate accepts it; unless `judged`, keep it without a gate.
        """
        rule = self.merger.rule
        if self.budget is not None and self.merger.is_merged and isinstance(rule, Adaptive):
            # No steps since the last merge: the model would keep its old scale for ever.
            self.merger.rule = rule_named("FedAvg")
        try:
            return merge_files(
                self.merger,
                self.host,
                self.encoding,
                own_weight,
                inputs,
                self.heartbeat.beat,
                judged=judged,
            )
        finally:
            self.merger.rule = rule

    def evaluate(self) -> Evaluation:
        """Return test loss and metric.

        The copy that never merges first catches up with the node's local steps.
        """
        beat = self.heartbeat.beat
        model = self.local.model
        began = time.perf_counter()
        own = evaluate_module(self.task, model, self.test, beat)[1] if self.sparse else None
        complaints: list[str] = []
        with self._shown_model():
            loss, metric = evaluate_module(self.task, model, self.test, beat, complaints.append)
            if not math.isfinite(loss) and not self._searched_tests:
                # Once: if all losses are infinite, the model is at fault.
                self._searched_tests = True
                self.test.left_out = useless_samples(
                    self.task, model, self.test, range(len(self.test)), beat
                )
                loss, metric = evaluate_module(self.task, model, self.test, beat)
            alone = None
            baseline = self.isolated_baseline
            if baseline is not None:
                if baseline.steps < self.local.steps:
                    baseline.learn(self.local.steps - baseline.steps, baseline.steps)
                # Else it was interrupted: no figure is better than an unfair one.
                if baseline.steps == self.local.steps:
                    alone = evaluate_module(self.task, baseline.model, self.test, beat)[1]
            tested = len(self.test) - len(self.test.left_out)
            trouble = self.test.trouble or "".join(complaints[:1])
            return Evaluation(
                loss, metric, alone, tested, time.perf_counter() - began, trouble, own
            )

    def _state_at_home(self) -> State:
        """Return copies of all tensors that peers don't get: trained ones and buffers."""
        state = tensors.state_of(self.local.model)
        parameters = tensors.parameters_of(self.local.model)
        buffers = {
            name: value.clone()
            for name, value in state.items()
            if name not in parameters and name not in self.names
        }
        # Tied ones have one name there.
        return buffers | {name: value for name, value in self.host.home.items() if name in state}

    def _last_merged(self) -> State | None:
        """Return the last merged model, before local steps pulled it towards our own data; None if
        there were none since.
        """
        last = self.merger.last
        return None if last is None else {**last(), **self._merged_home}

    @contextmanager
    def _shown_model(self) -> Iterator[ExitStack]:
        """Show the model for people in this context: the last merged one, or the common one where a
        local model is trained.
        """
        model = self.local.model
        last = self._last_merged()
        with ExitStack() as shown:
            if last is not None:
                shown.callback(remember(tensors.state_of(model, last).values()))
                load_state(model, last)
            elif self.sparse is not None:
                shown.enter_context(self.sparse.model.shown())
                shown.callback(remember(statistics_of(model)))
                measure_statistics(model, self.validation)
            yield shown

    def save(self, path: Path, metadata: dict[str, str], *, for_me: bool = False) -> None:
        """See `SaveModel`. Raises ConfigError."""
        model = self.local.model
        steps = self.local.steps
        told = {**metadata, "steps": str(steps), "schema": self.schema.digest.hex()}
        local = copy_state(model) if for_me else {}
        with self._shown_model() as afterwards:
            if for_me:
                afterwards.callback(load_state, model, copy_state(model))
                rng = _random(self.settings, 7, steps)
                name, loss, metric = personalize(
                    self.task, model, local, self.samples, self.test, rng, steps, self.heartbeat
                )
                by, value = (
                    ("test_loss", loss) if metric is None else (metric_of(self.task).name, metric)
                )
                told |= {"chosen": name, "metric": by, "value": str(value)}
            save_model(model, path, told)

    # --- checkpoints ------------------------------------------------------------------------------

    def checkpoint(self, path: Path, metadata: dict[str, str]) -> CheckpointResult:
        """Write everything that decides the next steps, durable at `path`.

        Raises DiskError, with nothing changed there.
        """
        began = time.perf_counter()
        warnings = list[str]()
        whole = Tensors()
        state: dict[str, Any] = {"model": self.local.state_dict("model", whole, warnings)}
        if self.isolated_baseline is not None:
            state["alone"] = self.isolated_baseline.state_dict("alone", whole, warnings)
        if self.budget is not None:
            state[CHECKPOINT_KEY] = self.budget.rows
        if self.ledger is not None:
            state["probing"] = self.ledger.position()
            self.ledger.checkpoint()
        state["generators"] = save_rng_state(self.device, self.shard.rng, whole)
        whole |= {f"{MERGED}.{name}": value for name, value in (self._last_merged() or {}).items()}
        written = {name.removeprefix("model.") for name in whole}
        own = {
            "steps": str(self.local.steps),
            "schema": self.schema.digest.hex(),
            **partial_metadata(self.local.model, written),
        }
        if pairs := [
            name for name, value in tensors.named_tensors(self.local.model) if value.is_complex()
        ]:
            own[COMPLEX] = " ".join(pairs)
        digest, size = write_checkpoint(
            path, whole, state, {**metadata, **own}, self.heartbeat.beat
        )
        return CheckpointResult(
            digest, size, self.local.steps, time.perf_counter() - began, tuple(warnings)
        )

    def _load_training_state(self, saved: CheckpointFile) -> None:
        """Restore the other training state, if it is of this model. Raises ConfigError."""
        state = saved.state
        # The local model; `restore` checks whether it is of the restored sum.
        if self.sparse is not None:
            saved.into(tensors.state_of(self.local.model), "model")
            self.local.steps = saved.steps
        if self.local.steps >= saved.steps:
            self.local.load_state_dict(saved, state.get("model"), self.warnings)
        if (
            self.isolated_baseline is not None
            and "alone" in state
            and saved.fits(self.schema, "alone")
        ):
            saved.into(tensors.state_of(self.isolated_baseline.model), "alone")
            self.isolated_baseline.steps = int(state["alone"]["steps"])
            self.isolated_baseline.load_state_dict(saved, state["alone"], self.warnings)
        if self.ledger is not None:
            self.ledger.saved = state.get("probing")
        if self.local.steps == saved.steps and self.budget is None:
            restore_rng_state(saved, state.get("generators"), self.device, self.shard.rng)

    def probe(self, job: TrainLocally) -> TrainedLocally:
        """Return our new entries, each added to the sum at once."""
        assert self.ledger is not None, "asked for where there is a ledger only"
        # Steps that no entry follows would waste the budget.
        if self.budget is not None and not job.count:
            return TrainedLocally(job.first, b"", math.nan, steps=self.local.steps)
        self.ledger.use_log(job.log)
        made = self.ledger.probe(job, _random(self.settings, 6, job.first), self.interrupt)
        trouble = self.local.trouble or made.trouble
        return replace(
            made,
            samples=len(self.samples) - len(self.samples.left_out),
            trouble=trouble,
            spent=self.spent(),
        )


def merge_rule(name: str) -> MergeRule:
    """Return the rule called `name`. Raises ConfigError."""
    try:
        return rule_named(name)
    except (KeyError, ValueError) as error:
        raise ConfigError(
            f"merge rule '{name}' can't be used: {error.args[0] if error.args else name}"
        ) from None


def _random(settings: TrainerSettings, *purpose: int) -> np.random.Generator:
    """Return a generator with a stream of its own for each node and purpose."""
    return np.random.default_rng([settings.shard_seed, settings.shard_index, *purpose])
