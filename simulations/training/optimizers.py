"""Batched versions of torch's SGD, Adam, AdamW and RMSprop.

A rule updates one parameter of many models, each of which may have taken a different number of
steps. It returns the step's direction, which the caller multiplies by the learning rate. Its state
is kept in *slots*: tensors of shape (rows, ...) that start at zero.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor, nn

from p2pnode.errors import ConfigError, ErrorCode
from p2pnode.tasks.task import Task

STEPS = "steps"  # The slot that counts each row's steps.


class NotBatchable(ValueError):
    """The models can't be trained as a batch. The message is a clause that gives the reason."""


@dataclass(frozen=True, slots=True)
class SGD:
    """`torch.optim.SGD`."""

    lr: float
    momentum: float
    weight_decay: float
    nesterov: bool

    @property
    def slots(self) -> tuple[str, ...]:
        """Names of the optimizer's state tensors."""
        return ("momentum",) if self.momentum else ()

    def direction(self, parameter: Tensor, gradient: Tensor, slots: Mapping[str, Tensor]) -> Tensor:
        """Return the negated step direction. This may overwrite `gradient`, and updates `slots`."""
        if self.weight_decay:
            gradient = gradient.add_(parameter, alpha=self.weight_decay)
        if not self.momentum:
            return gradient
        buffer = slots["momentum"].mul_(self.momentum).add_(gradient)
        return gradient.add_(buffer, alpha=self.momentum) if self.nesterov else buffer


@dataclass(frozen=True, slots=True)
class Adam:
    """`torch.optim.Adam`, or `torch.optim.AdamW` if `decoupled` is set."""

    lr: float
    betas: tuple[float, float]
    eps: float
    weight_decay: float
    decoupled: bool
    amsgrad: bool

    @property
    def slots(self) -> tuple[str, ...]:
        slots = (STEPS, "mean", "square")
        return (*slots, "largest") if self.amsgrad else slots

    def direction(self, parameter: Tensor, gradient: Tensor, slots: Mapping[str, Tensor]) -> Tensor:
        if self.weight_decay and not self.decoupled:
            gradient = gradient.add_(parameter, alpha=self.weight_decay)
        steps = slots[STEPS].add_(1)
        beta1, beta2 = self.betas
        mean = slots["mean"].lerp_(gradient, 1 - beta1)
        square = slots["square"].mul_(beta2).addcmul_(gradient, gradient, value=1 - beta2)
        if self.amsgrad:
            square = torch.maximum(slots["largest"], square, out=slots["largest"])
        direction = mean / (1 - beta1**steps) / (square / (1 - beta2**steps)).sqrt_().add_(self.eps)
        if self.weight_decay and self.decoupled:
            direction.add_(parameter, alpha=self.weight_decay)
        return direction


@dataclass(frozen=True, slots=True)
class RMSprop:
    """`torch.optim.RMSprop`."""

    lr: float
    alpha: float
    eps: float
    weight_decay: float
    momentum: float
    centered: bool

    @property
    def slots(self) -> tuple[str, ...]:
        slots = ["square"]
        if self.centered:
            slots.append("mean")
        if self.momentum:
            slots.append("momentum")
        return tuple(slots)

    def direction(self, parameter: Tensor, gradient: Tensor, slots: Mapping[str, Tensor]) -> Tensor:
        if self.weight_decay:
            gradient = gradient.add_(parameter, alpha=self.weight_decay)
        square = slots["square"].mul_(self.alpha).addcmul_(gradient, gradient, value=1 - self.alpha)
        if self.centered:
            mean = slots["mean"].lerp_(gradient, 1 - self.alpha)
            square = square.addcmul(mean, mean, value=-1)
        direction = gradient / square.sqrt().add_(self.eps)
        return slots["momentum"].mul_(self.momentum).add_(direction) if self.momentum else direction


UpdateRule = SGD | Adam | RMSprop  # For one parameter.


def update_rules(task: Task) -> dict[str, UpdateRule]:
    """Return the update rule of each trainable parameter, by name.

    Raises:
        NotBatchable: The task's optimizer, or one of its options, is not supported.
    """
    names = {
        parameter: name
        for name, parameter in task.model.named_parameters()
        if parameter.requires_grad
    }
    optimizer = task.optimizer(list(names))
    hooks = (optimizer._optimizer_step_pre_hooks, optimizer._optimizer_step_post_hooks)
    if any(hooks) or "step" in vars(optimizer):  # A scheduler replaces `step`.
        raise NotBatchable("its optimizer has step hooks or a scheduler")
    check_optimizer_owns_model(optimizer, task.model)
    return {
        names[parameter]: _update_rule(type(optimizer), group)
        for group in optimizer.param_groups
        for parameter in group["params"]
    }


def check_optimizer_owns_model(optimizer: torch.optim.Optimizer, model: nn.Module) -> None:
    """Raise `ConfigError` if the optimizer holds parameters of another model."""
    if not set(model.parameters()).issuperset(
        parameter for group in optimizer.param_groups for parameter in group["params"]
    ):
        raise ConfigError(
            "the task's optimizer holds parameters of another model; set lr, or leave out hidden, "
            "convolutional and mode.",
            code=ErrorCode.INCONSISTENT_MODELS,
            subject="optimizer",
        )


def _update_rule(kind: type[torch.optim.Optimizer], group: Mapping[str, Any]) -> UpdateRule:
    for key in ("maximize", "dampening"):
        if group.get(key):
            raise NotBatchable(f"its {kind.__name__} has {key}")
    lr = float(group["lr"])
    decay = group.get("weight_decay", 0)
    if kind is torch.optim.SGD:
        return SGD(lr, group["momentum"], decay, group["nesterov"])
    if kind in (torch.optim.Adam, torch.optim.AdamW):
        first, second = map(float, group["betas"])
        decoupled = kind is torch.optim.AdamW or group.get("decoupled_weight_decay", False)
        return Adam(lr, (first, second), group["eps"], decay, decoupled, group["amsgrad"])
    if kind is torch.optim.RMSprop:
        return RMSprop(
            lr, group["alpha"], group["eps"], decay, group["momentum"], group["centered"]
        )
    raise NotBatchable(f"its optimizer is {kind.__name__}")


OptimizerState = Mapping[tuple[str, str], Tensor]  # Keyed by parameter and slot.
