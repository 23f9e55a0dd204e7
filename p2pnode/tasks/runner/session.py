"""Assemble the parts of a training process, and route the node's requests to them.

* The **learner** of the mode decides what is sent to peers and what is taken from them.
* The **host** takes the steps, and holds the parameters.
* The **signals** are what the learner may find out about local data: nothing, if it is private.
* The **evaluator** and the **checkpointer** work for the node's owner, and see all local data.
"""

import math
import threading
from contextlib import suppress
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

import torch

from p2pnode.errors import ConfigError, DiskError, ErrorCode, with_hints
from p2pnode.ipc.messages import (
    DescribeLackOfProgress,
    Evaluation,
    Predict,
    ReadSamples,
    ReadWeights,
    Ready,
    SamplesRead,
    SaveModel,
    Start,
    TrainerSettings,
)
from p2pnode.ipc.watchdog import Heartbeat
from p2pnode.learning.adapter.merging import export_merged, write_base
from p2pnode.learning.files.initial_buffers import SwarmBuffers
from p2pnode.learning.files.initial_frozen import quantization_warnings
from p2pnode.learning.mode import resolve_mode
from p2pnode.learning.privacy.budget import open_budget
from p2pnode.learning.session import CheckpointContent, Session
from p2pnode.learning.setup import base_rate, shared_ids
from p2pnode.learning.sharing import shared_buffer_names
from p2pnode.protocols.api.jobs import (
    ModelTrained,
    PrivacySpent,
    Request,
    StepsTaken,
    TakeSteps,
    TrainModel,
)
from p2pnode.protocols.api.setup import Setup
from p2pnode.protocols.encoding import encoding_named, settled
from p2pnode.protocols.encoding.frozen import summarize_frozen
from p2pnode.protocols.encoding.tensors import buffers_of
from p2pnode.storage.exports import ServedModel
from p2pnode.storage.runs import data_directory_of
from p2pnode.tasks.adapter import adapt_for_run
from p2pnode.tasks.balanced import task_for_mode
from p2pnode.tasks.buffer import buffer_of
from p2pnode.tasks.combined_optimizer import parts_of
from p2pnode.tasks.devices import suggesting_cpu
from p2pnode.tasks.evaluation import resolve_metric, trained_parameters
from p2pnode.tasks.loading import make
from p2pnode.tasks.runner import startup
from p2pnode.tasks.runner.buffered_data import BufferedData
from p2pnode.tasks.runner.checkpointer import Checkpointer
from p2pnode.tasks.runner.evaluator import ModelEvaluator
from p2pnode.tasks.runner.learners import learner_for, make_learner, may_use_gradients
from p2pnode.tasks.runner.predecessor import SUCCEEDED_KEY, TASK_KEY, find_predecessor
from p2pnode.tasks.runner.predictor import Predictor
from p2pnode.tasks.task import Shard, Task
from p2pnode.tasks.training.dp_sgd import DpSgdSteps, make_steps, resolve_private
from p2pnode.tasks.training.host import TaskHost
from p2pnode.tasks.training.rng_state import RandomStream, make_rng
from p2pnode.tasks.training.signals import make_signals
from p2pnode.tasks.training.step_sizes import config_entries, find_config
from p2pnode.user_code.task_names import BUILT_IN

LOSS_REPLACED = with_hints(
    "training with plain cross-entropy, because BalancedCrossEntropy defeats the drift "
    "correction of sparse mode",
    "change the task's loss",
    "set mode to models to keep it",
)


class TaskSession(Session):
    """A loaded task that answers the requests in `messages.py`.

    Args:
        settings: The task, the mode and the checkpoint to resume from.
        blobs: Directory in which models are exchanged with the node.
        last: The blob that a previous process published last, and its number of steps.
        interrupt: Once another thread sets it, every round ends after its current step.
        heartbeat: Gets a beat after each piece of work.

    Attributes:
        warnings: Parts of the checkpoint that could not be restored, and buffers that differ.

    Raises:
        ConfigError: The task, a setting or the checkpoint is unusable, or the disk is full.
    """

    def __init__(
        self,
        settings: TrainerSettings,
        blobs: Path,
        *,
        last: tuple[Path, int] | None = None,
        interrupt: threading.Event | None = None,
        heartbeat: Heartbeat | None = None,
    ) -> None:
        interrupt = interrupt or threading.Event()
        heartbeat = heartbeat or Heartbeat()
        self.warnings: list[str] = []
        self._directory = blobs.parent

        device = startup.prepare_device(settings, heartbeat)
        shard = Shard(
            settings.shard_index, settings.shard_count, settings.shard_seed, settings.alpha or None
        )
        directory = blobs.parent if settings.is_invited else None
        first_order = may_use_gradients(settings.mode)
        task = make(
            settings.task,
            shard,
            settings.init_seed,
            first_order,
            directory=directory,
            bootstrap=settings.bootstrap,
        )
        settings = _with_resolved_mode(settings, task)
        given_loss = task.loss
        task = task_for_mode(task, settings.mode)
        if task.loss is not given_loss and settings.task not in (*BUILT_IN, *BUILT_IN.values()):
            self.warnings.append(LOSS_REPLACED)
        learner_type = learner_for(settings.mode)
        uses_gradients = learner_type.uses_gradients
        buffer = buffer_of(task)
        if buffer is not None and not uses_gradients:
            raise ConfigError(
                f"mode {settings.mode} doesn't support a SampleBuffer",
                "use sparse or models",
                code=ErrorCode.UNSUITABLE_MODE,
                subject="mode",
            )
        private = resolve_private(task, settings.private, uses_gradients=uses_gradients)
        budget = open_budget(private, blobs.parent, settings)
        self._is_private = budget is not None
        with suggesting_cpu(device):
            self.data = startup.load_data(settings.task, task, shard, device)
            self._adaptation = adapt_for_run(
                task, directory, is_private=self._is_private, beat=heartbeat.beat
            )
            # Hash before the trial step, which changes a frozen teacher that follows the model.
            frozen = summarize_frozen(task.model)
            schema = startup.find_schema(
                self.data, settings, heartbeat, frozen=frozen, uses_gradients=uses_gradients
            )
        entries: dict[str, str] = {}
        if not uses_gradients:
            task.scalars = find_config(
                task, self.data.train, directory, heartbeat.beat, is_guest=settings.is_guest
            )
            entries = config_entries(task.scalars)
        if learner_type.has_local_model:
            schema = schema.widened()
        super().__init__(schema, heartbeat.beat)
        needs_blob = not (learner_type.has_local_model and settings.is_invited)
        self._restarts_without_blob = last is not None and not needs_blob
        swarm_weights = None
        swarm_buffers = SwarmBuffers()
        if settings.is_invited:
            swarm_weights, swarm_buffers = startup.adopt_initial_weights(
                task,
                schema,
                blobs.parent,
                frozen=frozen,
                is_private=self._is_private,
                entries=entries,
            )
        if self._adaptation is not None:
            with suppress(DiskError):  # A node keeps learning with a full disk.
                write_base(blobs.parent, task.model, self._adaptation, heartbeat.beat)

        # These need the untrained model, so they come before it is resumed.
        signals = make_signals(self.data, settings, heartbeat.beat, is_private=self._is_private)
        self._predictor = Predictor(self.data, has_fixed_shape=buffer is not None)
        self._buffered = None
        if buffer is not None:  # So far, the buffer has held only its example.
            self._buffered = BufferedData(buffer, self.data, data_directory_of(blobs.parent))
            signals.redraw()
        self.baseline = None
        if settings.evaluate_alone and uses_gradients:
            self.baseline = startup.make_baseline(
                self.data, settings, interrupt, heartbeat, directory=directory
            )

        encoding = encoding_named(settled(settings.encoding, settings.mode))
        resumed = startup.resume_model(
            task.model,
            schema,
            settings,
            encoding=encoding,
            last=last,
            has_ledger=learner_type.has_ledger,
            warnings=self.warnings,
        )
        if resumed.blob is not None:
            signals.update_statistics()  # Blobs contain no running statistics.
        batch_rng = make_rng(settings, RandomStream.BATCH_ORDER, resumed.steps)
        self.local = make_steps(self.data, budget, batch_rng, interrupt, heartbeat)
        self.local.skip_to(resumed.steps)
        seed_rng = make_rng(settings, RandomStream.TORCH_SEED, resumed.steps)
        torch.manual_seed(int(seed_rng.integers(1 << 62)))  # For dropout and augmentation.

        # A ledger starts from the swarm's weights, which the model may hold only rounded.
        weights = swarm_weights if learner_type.has_ledger else None
        weights = weights or startup.shared_weights(task.model, schema)
        self.offered = startup.offer_model(
            weights, schema, encoding, blobs, resumed.blob, needs_blob=needs_blob
        )
        self.mode = settings.mode
        shared_names = [spec.name for spec in schema.tensors]
        # A whole model carries the buffers that training changes, but an update does not.
        unsent = buffers_of(task.model).keys() if learner_type.has_ledger else ()
        buffer_names = shared_buffer_names(task.model, task.share, {*shared_names} - {*unsent})
        self.host = TaskHost(
            self.local,
            signals,
            shared_names,
            directory=blobs.parent,
            buffer_names=buffer_names if uses_gradients else (),
            measures_statistics=uses_gradients,
        )
        self.learner = make_learner(
            self.host, self.offered, settings, interrupt=interrupt, beat=heartbeat.beat
        )
        self._evaluator = ModelEvaluator(
            self.learner,
            self.host,
            self.data,
            shared_names=shared_names,
            baseline=self.baseline,
            heartbeat=heartbeat,
        )
        self._checkpointer = Checkpointer(
            schema=schema,
            data=self.data,
            local=self.local,
            baseline=self.baseline,
            learner=self.learner,
            host=self.host,
            budget=budget,
        )
        # A member that resumes is not compared again.
        self._setup = None if learner_type.has_local_model and not resumed.steps else Setup()
        self._restore_training_state(resumed)
        self._task_name = settings.task
        state = {SUCCEEDED_KEY: False} if resumed.checkpoint is None else resumed.checkpoint.state
        has_succeeded = state.get(SUCCEEDED_KEY, True)
        self._lacks_predecessor = has_succeeded is None and task.previous is None
        if not (has_succeeded or self._lacks_predecessor):
            self._restore_predecessor(settings, directory)
        if resumed.checkpoint is None:
            self.warnings += swarm_buffers.notices()
        self.warnings += quantization_warnings(blobs.parent, frozen)

    def answer(self, request: Request[Any]) -> Any:
        match request:
            case SaveModel(path, metadata, keeps_adapter=False) if self._adaptation is not None:
                return export_merged(partial(self.save, metadata=metadata), self._directory, path)
        return super().answer(request)

    def _answer_other(self, request: Request[Any]) -> Any:
        match request:
            case Start():
                return self.ready()
            case TrainModel(steps, age):
                return self.train(steps, age)
            case TakeSteps():
                return self.train_locally(request)
            case ReadWeights():
                return self._evaluator.encode_weights(self._adaptation)
            case Predict(inputs) if (old := self._evaluator.predecessor) is not None:
                return self._predictor.predict(inputs, old.model)
            case Predict(inputs):
                with self.host.holding(self.learner.shared_weights(), is_shared=True):
                    return self._predictor.predict(inputs, self.data.task.model)
            case ReadSamples(added):
                return self.read_samples(added)
            case DescribeLackOfProgress():
                return self.learner.describe_lack_of_progress()
        return self.learner.answer(request)

    def ready(self) -> Ready:
        """Answer `Start`."""
        task = self.data.task
        metric = resolve_metric(task)
        return replace(
            self.learner.describe(task.model, self.offered, mode=self.mode, steps=self.local.steps),
            parameters=sum(value.numel() for value in trained_parameters(task.model)),
            samples=len(self.data.train),
            batch_size=task.batch_size,
            device=str(self.data.device),
            metric=metric.name,
            is_share=metric.percent,
            warnings=tuple(self.warnings),
            classes=self.host.signals.class_names(),
            spent=self._spent(),
            buffer=None if self._buffered is None else self._buffered.ready(),
            step_sizes="" if self.learner.uses_gradients else str(task.scalars),
            has_fixed_data=self.data.train.is_whole,
            setup=self._read_setup(),
            previous_run=self._evaluator.previous_run,
        )

    def train(self, steps: int, age: int = 0) -> ModelTrained:
        """Answer `TrainModel`."""
        result: ModelTrained = self.learner.answer(TrainModel(steps, age))
        return self._add_local_details(result)

    def train_locally(self, job: TakeSteps) -> StepsTaken:
        """Answer `TakeSteps`."""
        if self._is_private and not job.count:  # Unpublished steps would waste the budget.
            return StepsTaken(job.first, b"", math.nan, steps=self.local.steps)
        self.host.disclose_samples(self.data.num_usable_samples, is_private=self._is_private)
        result: StepsTaken = self.learner.answer(job)
        return self._add_local_details(result)

    def read_samples(self, added: int) -> SamplesRead:
        """Answer `ReadSamples`."""
        assert self._buffered is not None, "the task has a buffer"
        if self._buffered.read(added):
            self.host.redraw()
        return SamplesRead(
            stored=self._buffered.stored,
            samples=len(self.data.train),
            steps=self.local.steps,
            setup=self._read_setup(),
        )

    def evaluate(self) -> Evaluation:
        """Answer `EvaluateModel`."""
        return self._evaluator.evaluate(self.local.steps)

    @property
    def _steps(self) -> int:
        return self.local.steps

    @property
    def _served_model(self) -> ServedModel:
        return self.learner.served_model

    def _export(self, path: Path, metadata: dict[str, str]) -> None:
        self._evaluator.export(path, metadata)

    def _collect_checkpoint(self) -> CheckpointContent:
        content = self._checkpointer.collect()
        content.state[TASK_KEY] = self._task_name
        has_succeeded = self._evaluator.predecessor is None
        content.state[SUCCEEDED_KEY] = None if self._lacks_predecessor else has_succeeded
        return content

    def _restore_predecessor(self, settings: TrainerSettings, directory: Path | None) -> None:
        data = self.data
        make_task = partial(
            make,
            shard=data.shard,
            init_seed=settings.init_seed,
            first_order=False,
            directory=directory,
            bootstrap=settings.bootstrap,
        )
        try:
            old = find_predecessor(data.task, self._schema, self._directory, make_task=make_task)
        except ConfigError as error:
            self.warnings.append(str(error))
            self._lacks_predecessor = True  # The next start may name it.
            return
        if old is None:
            return
        if self._predictor.can_stand_in(old.model.to(data.device)):
            self._evaluator.predecessor = old
        else:
            self.warnings.append(
                f"predict can't use the trained model of the run '{old.run}', because that has "
                "other inputs or outputs"
            )

    def _read_setup(self) -> Setup | None:
        if self._setup is None and len(self.data.train):
            optimizer = self.local.optimizer
            shared = shared_ids(self.local.model, self.host.names)
            self._setup = Setup(
                optimizer=type(parts_of(optimizer)[0]).__name__,
                rate=base_rate(optimizer, shared),
                input_scale=self.host.signals.input_scale(shared),
                classes=self.host.signals.class_names(),
            )
        return self._setup

    def _add_local_details[Round: (ModelTrained, StepsTaken)](self, result: Round) -> Round:
        """Complete a learner's result with the facts that it may have no access to."""
        if isinstance(self.local, DpSgdSteps) and math.isfinite(result.loss):
            result = replace(result, loss=self.local.last_loss)
        return replace(
            result,
            samples=self.data.num_usable_samples,
            trouble=self.local.trouble or result.trouble,
            spent=self._spent(),
        )

    def _spent(self) -> PrivacySpent | None:
        """Save the privacy budget, if there is one, and return its state. Raises DiskError."""
        return self.local.spent() if isinstance(self.local, DpSgdSteps) else None

    def _restore_training_state(self, resumed: startup.ResumePoint) -> None:
        if resumed.checkpoint is None:
            return
        try:
            self._checkpointer.restore(resumed.checkpoint, self.warnings)
        except ConfigError as error:
            if resumed.blob is None and not self._restarts_without_blob:
                raise
            self.warnings.append(str(error))


def _with_resolved_mode(settings: TrainerSettings, task: Task) -> TrainerSettings:
    mode = resolve_mode(
        settings.mode,
        task.model,
        has_reward=bool(task.reward),
    )
    return replace(settings, mode=mode)
