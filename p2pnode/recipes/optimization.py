"""Optimizer steps on one member's examples, with the swarm or alone."""

import copy
import math
from collections.abc import Callable
from typing import TYPE_CHECKING

import torch
from torch import Tensor, nn

from p2pnode.errors import ConfigError, ErrorCode
from p2pnode.ipc.statistics import COUNT_MIN
from p2pnode.recipes.examples import Examples

if TYPE_CHECKING:  # It needs the extra `train`.
    from p2pnode.recipes.description import TableDescription

TRAINING_ROUNDS = 40  # The learning rate falls to zero over these.
ROUND_STEPS_MIN = 10
ROUND_STEPS_MAX = 400
ADAM_BETAS = (0.9, 0.99)
BATCH_SIZE = 128
PREDICTION_BATCH = 8192
FINE_TUNING_ROUNDS = 6
FINE_TUNING_RATE = 0.15  # Of the learning rate.


def steps_per_round(examples: float) -> int:
    """Return more steps for more examples, but fewer passes over them."""
    return min(ROUND_STEPS_MAX, max(ROUND_STEPS_MIN, round(math.sqrt(examples) / 2)))


@torch.no_grad()
def predict(model: nn.Module, inputs: Tensor) -> Tensor:
    """Return the model's outputs, and leave it in evaluation mode."""
    return torch.cat([model.eval()(batch) for batch in torch.split(inputs, PREDICTION_BATCH)])


def mean_loss(description: TableDescription, model: nn.Module, examples: Examples) -> float:
    """Return the model's mean loss. Raises `ConfigError` if it is not finite."""
    if not len(examples):
        return 0.0
    loss = float(description.loss(predict(model, examples.inputs), examples.targets))
    if not math.isfinite(loss):
        raise _diverged(f"the validation loss is {loss}")
    return loss


def filled_up(validation: Examples, training: Examples) -> Examples:
    """Add training examples until a loss may be published."""
    missing = max(0, COUNT_MIN - len(validation))
    return validation + Examples(training.inputs[:missing], training.targets[:missing])


class Optimization:
    """Takes Adam's steps on random batches, under the description's priors."""

    def __init__(
        self, description: TableDescription, model: nn.Module, examples: Examples, *, seed: int
    ) -> None:
        self._description = description
        self._model = model
        self._examples = examples
        self._generator = torch.Generator().manual_seed(seed)
        self._groups = description.parameter_groups(model)
        groups = [{"params": group.parameters, "eps": group.epsilon} for group in self._groups]
        self._optimizer = torch.optim.Adam(groups, betas=ADAM_BETAS, fused=True)

    def run_round(
        self, steps: int, *, rate: float, loss: float, on_step: Callable[[], object] = lambda: None
    ) -> None:
        """Take `steps` steps.

        Args:
            steps: The number of steps.
            rate: A factor for the learning rate.
            loss: The latest validation loss. In a regression it estimates the variance of the
                noise, so the priors count less where the labels are predictable.
            on_step: Called after each step.
        """
        noise = 1 if self._description.classes else 2 * min(loss, 1)
        for options, group in zip(self._optimizer.param_groups, self._groups, strict=True):
            options["lr"] = rate * group.learning_rate
            options["weight_decay"] = noise * group.prior
        examples = self._examples
        shape = (steps, BATCH_SIZE)
        # Priors drive unused weights toward zero, and denormal numbers are slow on many CPUs.
        torch.set_flush_denormal(True)
        try:
            self._model.train()
            for batch in torch.randint(len(examples), shape, generator=self._generator):
                self._step(examples.inputs[batch], examples.targets[batch])
                on_step()
        finally:
            torch.set_flush_denormal(False)

    def _step(self, inputs: Tensor, targets: Tensor) -> None:
        loss = self._description.loss(self._model(inputs), targets)
        if not loss.isfinite():
            raise _diverged("the training loss is not finite")
        self._optimizer.zero_grad()
        torch.autograd.backward(loss)
        self._optimizer.step()


def train_alone(
    description: TableDescription, training: Examples, validation: Examples, *, seed: int
) -> nn.Module:
    """Train a new model on the swarm's schedule, and return its best version."""
    validation = filled_up(validation, training)
    torch.manual_seed(seed)
    model = description.build_model()
    optimization = Optimization(description.for_rows(len(training)), model, training, seed=seed)
    steps = steps_per_round(len(training))
    loss = mean_loss(description, model, validation)
    best, best_loss = model, math.inf
    for index in range(TRAINING_ROUNDS):
        optimization.run_round(steps, rate=1 - index / TRAINING_ROUNDS, loss=loss)
        loss = mean_loss(description, model, validation)
        if loss < best_loss:
            best, best_loss = copy.deepcopy(model), loss
    return best


def fine_tune(
    description: TableDescription, shared: nn.Module, training: Examples, *, loss: float, seed: int
) -> nn.Module:
    """Return a copy of the shared model after a few small steps. `loss` is its validation loss."""
    torch.manual_seed(seed)
    model = description.build_model()
    model.load_state_dict(shared.state_dict())
    optimization = Optimization(description, model, training, seed=seed)
    for index in range(FINE_TUNING_ROUNDS):
        rate = FINE_TUNING_RATE * (1 - index / FINE_TUNING_ROUNDS)
        optimization.run_round(steps_per_round(len(training)), rate=rate, loss=loss)
    return model.eval()


def _diverged(symptom: str) -> ConfigError:
    return ConfigError(
        f"training has diverged: {symptom}",
        "check the members' data for extreme values, and start over with another --run",
        code=ErrorCode.TASK_DATA_MISMATCH,
    )
