"""Measure which gradient makes an optimizer move a parameter by its learning rate.

That scale is the usual norm of the gradient's momentum, divided by that of a step. It needs no
knowledge of the optimizer, and no result from a GPU. Only a sample of each tensor is read, because
people choose such optimizers to save memory.
"""

import torch
from torch import Tensor

SAMPLE_SIZE = 4096
MOMENTUM_STEPS = 10
# As for Adam's second moment. The correction changes what is measured, so with a short mean, the
# members' scales move apart, and long runs diverge.
MEAN_STEPS = 1000
STEPS_MIN = 5  # The mean of fewer gradients is mostly noise.


class ScaleMeter:
    """Measures the steps of one optimizer on one parameter."""

    def __init__(self, parameter: Tensor) -> None:
        self._parameter = parameter
        size = parameter.numel()
        # An odd stride does not hit the same few columns of a matrix.
        self._indices = torch.arange(0, size, size // SAMPLE_SIZE | 1, device=parameter.device)
        self._steps = 0
        self._gradient = torch.zeros_like(self._indices, dtype=torch.float32)
        self._norms = self._gradient.new_zeros(2)  # Of the momentum, and of a step.
        self._pending: tuple[Tensor, Tensor, float] | None = None

    def fits(self, parameter: Tensor) -> bool:
        """Return False if the parameter was replaced or moved."""
        return parameter is self._parameter and parameter.device == self._indices.device

    @property
    def is_ready(self) -> bool:
        """True once enough steps have been measured."""
        return self._steps >= STEPS_MIN

    @property
    def scale(self) -> Tensor:
        """The scale, of shape (). It is 0 if the parameter stands still."""
        scale: Tensor = self._norms[0] / self._norms[1]
        return scale.nan_to_num(posinf=0.0)

    def before_step(self, gradient: Tensor, rate: float, loss_scale: Tensor | None) -> None:
        """Record the gradient with which the optimizer is about to step."""
        sample = self._sample(gradient)
        sample = sample if loss_scale is None else sample / loss_scale.to(sample.device)
        self._pending = (sample, self._sample(self._parameter), rate) if rate else None

    def after_step(self) -> None:
        """Add the step to the means. A value that has overflowed counts as 0."""
        if self._pending is None:
            return
        gradient, before, rate = self._pending
        self._pending = None
        self._steps += 1
        finite = gradient.nan_to_num(posinf=0.0, neginf=0.0)
        self._gradient.lerp_(finite, 1 / min(self._steps, MOMENTUM_STEPS))
        step_norm = torch.dist(self._sample(self._parameter), before) / rate
        norms = torch.stack([self._gradient.norm(), step_norm]).nan_to_num(posinf=0.0)
        self._norms.lerp_(norms, 1 / min(self._steps, MEAN_STEPS))

    def _sample(self, values: Tensor) -> Tensor:
        return values.detach().take(self._indices).float()
