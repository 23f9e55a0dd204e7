"""Present a task to the learner of `scalars` mode."""

from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from typing import Any

import numpy as np
import torch
from torch import nn

from p2pnode.errors import ConfigError, ErrorCode
from p2pnode.learning.forward import call_model
from p2pnode.learning.scalars import LossError
from p2pnode.protocols.spsa.model import SpsaModel
from p2pnode.protocols.spsa.parameters import trainable
from p2pnode.protocols.wire.identity import PeerId, log_id
from p2pnode.tasks.balanced import training_without_gradients
from p2pnode.tasks.samples import Samples, Shuffled
from p2pnode.tasks.task import Task
from p2pnode.user_code.errors import RewardError, failure_location


class TaskLosses:
    """The `BatchLosses` of a task.

    Args:
        task: Provides the model and the loss.
        samples: Training data.
        make_rng: Returns the generator for the order of batches, given the first entry's position.
    """

    def __init__(
        self, task: Task, samples: Samples, make_rng: Callable[[int], np.random.Generator]
    ) -> None:
        self.saved_state: Mapping[str, Any] | None = None
        self._task = task
        self._samples = samples
        self._make_rng = make_rng
        self._order: Shuffled | None = None

    def next_batch(self, position: int) -> Callable[[], float]:
        if self._order is None:
            self._order = self._make_order(position)
        with _reporting_faults():
            inputs, targets, _ = self._samples.take(next(self._order))
        # If the model or the reward samples, only the parameters may differ between evaluations.
        rewind_generators = _remember_generators(self._samples.device)

        def compute_loss() -> float:
            rewind_generators()
            with _reporting_faults(), training_without_gradients():
                loss = self._task.loss(call_model(self._task.model, inputs), targets)
                return float(loss)

        return compute_loss

    def state_dict(self, position: int) -> Mapping[str, Any] | None:
        if self._order is None:
            return self.saved_state
        return {"next": position, "order": self._order.position()}

    def _make_order(self, first: int) -> Shuffled:
        """Return an order of batches that continues the saved one, if that ended at `first`."""
        order = Shuffled(len(self._samples), self._task.batch_size, self._make_rng(first))
        if self.saved_state is not None and self.saved_state.get("next") == first:
            with suppress(ValueError):
                order.go_to(self.saved_state.get("order", {}))
        return order


def _remember_generators(device: torch.device) -> Callable[[], None]:
    accelerator = None if device.type == "cpu" else torch.get_device_module(device)
    cpu_state = torch.get_rng_state()
    device_state = accelerator.get_rng_state(device) if accelerator else None

    def rewind() -> None:
        torch.set_rng_state(cpu_state)
        if accelerator:
            accelerator.set_rng_state(device_state, device)

    return rewind


@contextmanager
def _reporting_faults() -> Iterator[None]:
    try:
        yield
    except RewardError as error:
        raise LossError(str(error)) from None
    except IndexError as error:  # A label or a token id is out of range.
        location = failure_location(error)
        raise LossError(f"a batch was skipped, because it failed {location}") from None


def spsa_model(task: Task, model: nn.Module, name: str, swarm: bytes, author: bytes) -> SpsaModel:
    """Wrap a task's model, with its current weights as the base of an empty sum.

    Raises:
        ConfigError: The task, which is called `name` in the message, cannot learn from scalars.
    """
    assert task.scalars is not None, "see step_sizes.py"
    log = log_id(PeerId(author), 0)
    try:
        return SpsaModel(model, task.scalars, swarm, log, trainable(model))
    except ValueError as error:
        raise ConfigError(
            f"task '{name}' doesn't support scalars mode: {error}.",
            code=ErrorCode.UNSUITABLE_MODE,
            subject="model",
        ) from None
