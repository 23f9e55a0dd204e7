"""The host that trains a `Task`, for the daemon and the simulator."""

import logging
import math
from collections.abc import Callable, Collection, Iterator, Mapping
from contextlib import contextmanager
from functools import partial
from pathlib import Path

import torch

from p2pnode.ipc.disclosure import disclosed_samples
from p2pnode.learning.changes import Changes
from p2pnode.learning.files.model_files import load_state
from p2pnode.learning.files.stash import stash
from p2pnode.learning.forward import remember
from p2pnode.learning.hooks.last_layer import LastLayer
from p2pnode.learning.hooks.optimizer_hook import OptimizerHook
from p2pnode.learning.host import Host
from p2pnode.learning.label_meter import LabelMeter
from p2pnode.learning.refit.averages import Averages
from p2pnode.learning.running_statistics import RunningStatistics
from p2pnode.protocols.encoding.tensors import (
    HALF_DTYPES,
    Model,
    State,
    list_names,
    parameters_of,
    state_of,
)
from p2pnode.tasks.evaluation import model_device, trained_parameters
from p2pnode.tasks.running_statistics import tracked_statistics
from p2pnode.tasks.training.signals import DataSignals
from p2pnode.tasks.training.steps import Steps

# A round ends early after this many, and fails if they are most of its steps.
FAILED_STEPS_MAX = 10

log = logging.getLogger(__name__)


class TaskHost(Host):
    """Implements `Host` on two views of a task, which give a private learner no data.

    Args:
        local: Takes optimizer steps.
        signals: What the learner may find out about local data.
        shared: The tensors that peers receive. Other trained parameters are local layers.
        directory: Has room for a temporary copy of a large model. With None, memory is used.
        buffer_names: The result of `shared_buffer_names`, if members pool running statistics.
        measures_statistics: False if training never changes the running statistics.
    """

    def __init__(
        self,
        local: Steps,
        signals: DataSignals,
        shared: Collection[str],
        *,
        directory: Path | None = None,
        buffer_names: Collection[str] = (),
        measures_statistics: bool = True,
    ) -> None:
        parameters = parameters_of(local.model)
        self._parameters = {name: parameters[name] for name in shared if name in parameters}
        shared_ids = set(map(id, self._parameters.values()))
        self._local_layers = [
            value for value in trained_parameters(local.model) if id(value) not in shared_ids
        ]
        self.names = frozenset(self._parameters)
        self.has_local_layers = bool(self._local_layers)
        self.validation = signals.make_validation(self.holding)
        self.optimizers = OptimizerHook(local.model, self.names)
        self._last_layer = None if signals.is_private else LastLayer(local.model, self.names)
        self.labels = LabelMeter(self._last_layer)
        if self._last_layer is not None:
            self.refit_source = signals.make_refit_source(
                self._last_layer, partial(self.holding, is_shared=True), lambda: local.steps
            )
        self.statistics = RunningStatistics(local.model, buffer_names)
        self.averages = Averages(
            local.model,
            set(buffer_names) - self.statistics.names,
            has_local_layers=self.has_local_layers,
        )
        self._samples = 0
        self.local = local
        self.signals = signals
        self._directory = directory
        self._measures_statistics = measures_statistics
        self._is_in_round = False
        self._failed_steps = 0  # In this round.
        self._round_loss = 0.0
        self._restore_unshared: Callable[[], None] = lambda: None

    @property
    def steps(self) -> int:
        return self.local.steps

    @property
    def samples(self) -> int:
        return self._samples

    @property
    def device(self) -> torch.device:
        return model_device(self.local.model)

    @property
    def half_dtypes(self) -> Mapping[str, torch.dtype]:
        parameters = self._parameters.items()
        return {name: value.dtype for name, value in parameters if value.dtype in HALF_DTYPES}

    def disclose_samples(self, count: int, *, is_private: bool) -> None:
        """State the number of training samples, as far as peers may know it."""
        self._samples = disclosed_samples(count, is_private=is_private)

    def drop_validation(self) -> None:
        """Accept any model, like a simulated attacker."""
        self.validation = None

    def advance(self, steps: int, *, age: int) -> None:
        """Attempt some steps, from position `age` of the learning-rate schedule on."""
        if not steps:
            return
        self.statistics.follow(self.statistics.pooled)
        if not self._is_in_round:
            layers = (value.data for value in self._local_layers)
            self._restore_unshared = remember([*self.local.model.buffers(), *layers])
            self._is_in_round = True
        last_step = self.steps + steps
        self.optimizers.begin_at(self.steps)
        with self.optimizers.install(), self.averages.install():
            self.local.advance(steps, age)
        if self._last_layer is not None:
            self._last_layer.resume()
        if not (self.local.is_interrupted or self.local.is_exhausted):
            self._failed_steps += last_step - self.steps
        # The learner never sees local layers, and no peer could repair them.
        if not all(value.isfinite().all() for value in self._local_layers):
            self.give_up_round()

    def stash(self, model: Model) -> Model:
        return stash(model, self._directory)

    def count_step(self) -> None:
        """Count a step that the learner has taken without the optimizer."""
        self.local.skip_to(self.steps + 1)

    def give_up_round(self) -> None:
        """Restore the buffers and the local layers, and reset the optimizer."""
        self._restore_unshared()
        self.local.give_up_round()

    def has_failed(self) -> bool:
        """Return True if the round must end now, before the model is evaluated or saved."""
        if self._failed_steps >= FAILED_STEPS_MAX:
            return True
        totals = [value.sum(dtype=torch.float32) for value in self.parameters().values()]
        return not math.isfinite(torch.stack(totals).sum())

    def parameters(self) -> State:
        # Each time, because a layer or an optimizer may move a parameter to new memory.
        return {name: value.data for name, value in self._parameters.items()}

    def add(self, changes: Changes) -> None:
        for name, change in changes.items():
            parameter = self._parameters[name].data
            flat = parameter.reshape(-1)
            change.add_to(flat)
            if flat.data_ptr() != parameter.data_ptr():
                parameter.copy_(flat.view_as(parameter))

    def load(self, weights: Model) -> None:
        load_state(self.local.model, weights)

    def end_round(self) -> float:
        if not self._is_in_round:
            return self._round_loss
        self._is_in_round = False
        self._failed_steps = 0
        if names := self.averages.take_unreported(is_pooled=self.refit_source is not None):
            log.warning(
                "these tensors change during training, but are not shared: %s", list_names(names)
            )
        loss = self.local.end_round()
        self._round_loss = loss if math.isfinite(loss) else 0.0
        return loss

    def redraw(self) -> None:
        """Draw all validation samples again, because the task's `SampleBuffer` has changed."""
        self.signals.redraw()
        self.validation = self.signals.make_validation(self.holding)

    @contextmanager
    def holding(self, weights: Model | None, *, is_shared: bool = False) -> Iterator[None]:
        """Temporarily load `weights`, if any, with running statistics that fit them.

        Those are the pooled ones for the shared model, and else they are measured on local data.
        """
        if weights is None:
            yield
            return
        module = self.local.model
        self.statistics.follow(self.statistics.pooled)
        backup = self.stash(state_of(module, weights))
        restore_statistics = remember(tracked_statistics(module))
        try:
            load_state(module, weights)
            is_pooled = is_shared and self.statistics.load(self.statistics.pooled)
            if self._measures_statistics and not is_pooled:
                self.signals.update_statistics()
            yield
        finally:
            load_state(module, backup)
            restore_statistics()
