"""What a refit needs to see of a host: the last layer's inputs, and the loss's gradient there."""

import sys
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from dataclasses import dataclass

import torch
from torch import Tensor, nn

from p2pnode.learning.hooks.last_layer import NamedLayer
from p2pnode.learning.refit.objective import Feedback, is_other_loss
from p2pnode.protocols.api.refit import RefitObstacle
from p2pnode.protocols.encoding.tensors import Model
from p2pnode.protocols.refit.sums import Floats

LOSS_CHECK_SAMPLES = 128  # After these, it is clear whether the loss could be a cross-entropy.


@dataclass(frozen=True, slots=True)
class Observation:
    """One batch. `features` has a row for each sample, and comes from the model to be fitted."""

    features: Floats
    feedback: Feedback
    is_validation: bool = False


class RefitSource(ABC):
    """A host's means of observing its samples.

    Attributes:
        is_immediate: False if only the thread that takes the steps may call `observe`.
    """

    is_immediate = True

    @property
    @abstractmethod
    def layer(self) -> NamedLayer | None:
        """The layer that can be fitted, if there is one."""

    @property
    @abstractmethod
    def obstacle(self) -> RefitObstacle:
        """What is known to be in the way, without observing anything."""

    @property
    @abstractmethod
    def trained_samples(self) -> int:
        """About how many samples the steps have used so far, counting repetitions."""

    @property
    def size(self) -> int:
        """The number of training samples, or 0 if it is unknown."""
        return 0

    @property
    def is_regression(self) -> bool:
        """True once the gradients have shown that the last layer's outputs are no classes."""
        return False

    @abstractmethod
    def observe(self, weights: Model, count: int) -> list[Observation]:
        """Run the shared `weights` on about `count` training samples, and change nothing."""


@contextmanager
def on_each_call(
    layer: nn.Linear, receive: Callable[[Tensor, Tensor], Tensor | None]
) -> Iterator[None]:
    """Pass the inputs and the outputs of a layer to `receive`, which may replace the outputs."""

    def hook(module: nn.Module, args: tuple[Tensor, ...], outputs: Tensor) -> Tensor | None:
        return receive(args[0], outputs) if args else None

    with layer.register_forward_hook(hook, prepend=True):
        yield


def observe_losses(
    layer: nn.Linear, losses: Iterable[Callable[[], Tensor]], count: int
) -> list[Observation]:
    """Compute the loss of one batch after the other, until there are `count` samples.

    This ends early if the loss is no cross-entropy on one call of the layer.
    """
    observed: list[Observation] = []
    samples = 0
    for compute_loss in losses:
        if (observation := _observe_loss(layer, compute_loss)) is None:
            break
        observed.append(observation)
        is_check_due = samples < LOSS_CHECK_SAMPLES <= samples + len(observation.features)
        samples += len(observation.features)
        if samples >= count or (
            is_check_due and is_other_loss([each.feedback for each in observed])
        ):
            break
    return observed


def _observe_loss(layer: nn.Linear, compute_loss: Callable[[], Tensor]) -> Observation | None:
    calls = []

    def begin_graph(inputs: Tensor, outputs: Tensor) -> Tensor:
        logits = outputs.detach().requires_grad_()
        calls.append((to_array(inputs), logits))
        torch.set_grad_enabled(True)  # Until the end of `no_grad`.
        return logits.clone()

    with torch.no_grad(), _without_compilation(), on_each_call(layer, begin_graph):
        loss = compute_loss()
    if len(calls) != 1 or calls[0][1].dim() != 2 or not loss.requires_grad:
        return None
    [(features, logits)] = calls
    [gradient] = torch.autograd.grad(loss, logits, torch.ones_like(loss), materialize_grads=True)
    return Observation(features, make_feedback(logits, gradient))


def _without_compilation() -> AbstractContextManager[object]:
    """Compiled code would skip the hook. `set_stance` would import an unused compiler."""
    is_in_use = "torch._dynamo" in sys.modules
    return torch.compiler.set_stance("force_eager") if is_in_use else nullcontext()


def make_feedback(logits: Tensor, gradient: Tensor) -> Feedback:
    """Return a batch's outputs and their gradient as arrays."""
    return Feedback(to_array(logits), to_array(gradient), torch.finfo(gradient.dtype).eps)


def to_array(values: Tensor) -> Floats:
    """Return a copy in float32."""
    return values.detach().to("cpu", torch.float32, copy=True).numpy()
