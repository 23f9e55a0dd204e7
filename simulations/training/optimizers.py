"""Training steps of many models at once: the rules of torch's SGD, Adam, AdamW and RMSprop, and
whole steps of perceptrons.

Owns the arithmetic of one parameter of many models, in which each row may have made another number
of steps. Must never take another optimizer for one of these: `update_rules` says why a task's
optimizer isn't. A rule gives the direction of a step, and the caller multiplies it by the learning
rate. `slots`: its state from earlier steps, one tensor of shape (rows, ...) each, all zeros at
first.

`Perceptrons` trains linear layers with activations between them under SGD: batched matrix products
that put each gradient where it is needed. Torch's `vmap` does the same for any module and
optimizer, and takes several times as long for these. Must never take a layer whose output for one
value depends on others, nor a module with an unknown `forward`. There samples are the last
dimension: weights times inputs take half as long as inputs times turned weights.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor, nn

from p2pnode.errors import ConfigError
from p2pnode.protocols.encoding.tensors import State
from p2pnode.tasks.task import Task

STEPS = "steps"  # the slot that counts a row's steps: one number a row


class NotBatchable(ValueError):
    """Models can't be trained as one; the text says why, as a clause after "since"."""


@dataclass(frozen=True, slots=True)
class SGD:
    """`torch.optim.SGD`."""

    lr: float
    momentum: float
    weight_decay: float
    nesterov: bool

    @property
    def slots(self) -> tuple[str, ...]:
        """Names of the tensors that it keeps."""
        return ("momentum",) if self.momentum else ()

    def direction(self, parameter: Tensor, gradient: Tensor, slots: Mapping[str, Tensor]) -> Tensor:
        """Return the direction of the step, times -1.

        May overwrite `gradient`; `slots` change in place.
        """
        if self.weight_decay:
            gradient = gradient.add_(parameter, alpha=self.weight_decay)
        if not self.momentum:
            return gradient
        buffer = slots["momentum"].mul_(self.momentum).add_(gradient)
        return gradient.add_(buffer, alpha=self.momentum) if self.nesterov else buffer


@dataclass(frozen=True, slots=True)
class Adam:
    """`torch.optim.Adam`; `decoupled`: `torch.optim.AdamW`."""

    lr: float
    betas: tuple[float, float]
    eps: float
    weight_decay: float
    decoupled: bool
    amsgrad: bool

    @property
    def slots(self) -> tuple[str, ...]:
        """See `SGD`."""
        return (STEPS, "mean", "square", *(("largest",) if self.amsgrad else ()))

    def direction(self, parameter: Tensor, gradient: Tensor, slots: Mapping[str, Tensor]) -> Tensor:
        """See `SGD`."""
        if self.weight_decay and not self.decoupled:
            gradient = gradient.add_(parameter, alpha=self.weight_decay)
        steps = slots[STEPS].add_(1)
        (first, second) = self.betas
        mean = slots["mean"].lerp_(gradient, 1 - first)
        square = slots["square"].mul_(second).addcmul_(gradient, gradient, value=1 - second)
        if self.amsgrad:
            square = torch.maximum(slots["largest"], square, out=slots["largest"])
        found = mean / (1 - first**steps) / (square / (1 - second**steps)).sqrt_().add_(self.eps)
        return (
            found.add_(parameter, alpha=self.weight_decay)
            if self.weight_decay and self.decoupled
            else found
        )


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
        """See `SGD`."""
        return (
            "square",
            *(("mean",) if self.centered else ()),
            *(("momentum",) if self.momentum else ()),
        )

    def direction(self, parameter: Tensor, gradient: Tensor, slots: Mapping[str, Tensor]) -> Tensor:
        """See `SGD`."""
        if self.weight_decay:
            gradient = gradient.add_(parameter, alpha=self.weight_decay)
        square = slots["square"].mul_(self.alpha).addcmul_(gradient, gradient, value=1 - self.alpha)
        if self.centered:
            mean = slots["mean"].lerp_(gradient, 1 - self.alpha)
            square = square.addcmul(mean, mean, value=-1)
        found = gradient / square.sqrt().add_(self.eps)
        return slots["momentum"].mul_(self.momentum).add_(found) if self.momentum else found


UpdateRule = SGD | Adam | RMSprop  # for one parameter


def update_rules(task: Task) -> dict[str, UpdateRule]:
    """Return the rule of each parameter, by name.

    Raises Apart when the task's optimizer is none of these, or does more.
    """
    names = {
        parameter: name
        for name, parameter in task.model.named_parameters()
        if parameter.requires_grad
    }
    optimizer = task.optimizer(list(names))
    hooks = (optimizer._optimizer_step_pre_hooks, optimizer._optimizer_step_post_hooks)
    if any(hooks) or "step" in vars(optimizer):  # a scheduler replaces `step`
        raise NotBatchable("something hangs on its optimizer's steps")
    check_optimizer_owns_model(optimizer, task.model)
    return {
        names[one]: _rule_of(type(optimizer), group)
        for group in optimizer.param_groups
        for one in group["params"]
    }


def check_optimizer_owns_model(optimizer: torch.optim.Optimizer, model: nn.Module) -> None:
    """Raise ConfigError when the optimizer trains another model, as it does if it ignores its
    parameters.
    """
    if not set(model.parameters()).issuperset(
        one for group in optimizer.param_groups for one in group["params"]
    ):
        raise ConfigError(
            "the task's optimizer holds parameters of another model; set lr, or leave out hidden, "
            "convolutional and protocol."
        )


def _rule_of(kind: type[torch.optim.Optimizer], group: Mapping[str, Any]) -> UpdateRule:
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


# --- perceptrons ---


Linear = tuple[str, str]  # the names of its weight and bias
Memory = Mapping[tuple[str, str], Tensor]  # of a parameter and slot

# Each takes one value at a time, so it may be given those of all models
ELEMENTWISE = (
    nn.ReLU,
    nn.LeakyReLU,
    nn.ELU,
    nn.GELU,
    nn.SiLU,
    nn.Tanh,
    nn.Sigmoid,
    nn.Softplus,
    nn.Identity,
    nn.Dropout,
)


class Perceptrons:
    """Takes training steps for many models of these `layers` at once.

    `rules`: how each trained parameter changes, by name.
    """

    def __init__(self, layers: Sequence[nn.Module | Linear], rules: Mapping[str, SGD]) -> None:
        self._layers = layers
        self._rules = rules
        self._lowest = next(
            at
            for at, layer in enumerate(layers)
            if isinstance(layer, tuple) and rules.keys() & set(layer)
        )

    def step(
        self,
        state: State,
        memory: Memory,
        inputs: Tensor,
        loss: Callable[[Tensor], Tensor],
        factors: Tensor | None,
    ) -> Tensor:
        """Make one step of each model, in place; return the losses (rows,).

        `state`: tensors (rows, *shape) by name. `memory`: the state of `SGD`. `inputs`: (rows,
        samples, ...). `loss`: makes losses (rows,) of outputs. `factors`: of each row's learning
        rate.
        """
        # the inputs and outputs of each layer
        x = inputs.flatten(2).transpose(1, 2)
        seen = list[tuple[Tensor, Tensor]]()
        for layer in self._layers:
            made = (
                _linear(layer, state, x) if isinstance(layer, tuple) else layer(x.requires_grad_())
            )
            seen.append((x, made))
            x = made.detach()
        losses = loss(x.requires_grad_().transpose(1, 2).contiguous())
        [gradient] = torch.autograd.grad(losses.sum(), [x])
        for at in range(len(self._layers) - 1, self._lowest - 1, -1):
            layer = self._layers[at]
            (x, made) = seen[at]
            if isinstance(layer, tuple):
                below = (
                    torch.bmm(state[layer[0]].transpose(1, 2), gradient)
                    if at > self._lowest
                    else gradient
                )
                self._descend(layer, state, memory, x.detach(), gradient, factors)
                gradient = below
            else:
                # Not `grad(made, [x], gradient)`, which takes two seconds to import torch's
                # compiler
                [gradient] = torch.autograd.grad((made * gradient).sum(), [x])
        return losses.detach()

    def outputs(self, state: State, inputs: Tensor) -> Tensor:
        """Return each model's outputs for the same samples: (rows, samples, outputs).

        Needs evaluation mode, without autograd.
        """
        x = inputs.flatten(1).T
        for layer in self._layers:
            x = _linear(layer, state, x) if isinstance(layer, tuple) else layer(x)
        return x.transpose(1, 2).contiguous()  # a metric may want a `view`

    def _descend(
        self,
        layer: Linear,
        state: State,
        memory: Memory,
        x: Tensor,
        gradient: Tensor,
        factors: Tensor | None,
    ) -> None:
        """Make the step of a linear layer with the input `x`.

        Adds the weight's gradient in place, without a copy.
        """
        weight, bias = layer
        if (rule := self._rules.get(weight)) is not None:
            value = state[weight]
            beside = x.transpose(1, 2)
            if rule.momentum:
                buffer = memory[weight, "momentum"].baddbmm_(gradient, beside, beta=rule.momentum)
                if rule.weight_decay:
                    buffer.add_(value, alpha=rule.weight_decay)
                value.add_(
                    buffer if factors is None else buffer * factors[:, None, None], alpha=-rule.lr
                )
            else:
                scaled = gradient if factors is None else gradient * factors[:, None, None]
                value.baddbmm_(scaled, beside, beta=1 - rule.lr * rule.weight_decay, alpha=-rule.lr)
        if (rule := self._rules.get(bias)) is not None:
            # A matrix product would do as well, but its last bits depend on whether a row is
            # trained alone or with others
            slots = {slot: memory[bias, slot] for slot in rule.slots}
            direction = rule.direction(state[bias], gradient.sum(2), slots)
            state[bias].add_(
                direction if factors is None else direction * factors[:, None], alpha=-rule.lr
            )


def perceptrons(
    model: nn.Module, rules: Mapping[str, UpdateRule], *, scheduled: bool
) -> Perceptrons | None:
    """Return a trainer for models like this one; None where it has other layers, or another
    training.
    """
    layers = _layers(model, "")
    plain = {
        name: rule for name, rule in rules.items() if isinstance(rule, SGD) and not rule.nesterov
    }
    known = len(plain) == len(rules) and not (
        scheduled and any(rule.weight_decay and not rule.momentum for rule in plain.values())
    )
    return Perceptrons(layers, plain) if layers and plain and known else None


def _layers(module: nn.Module, prefix: str) -> list[nn.Module | Linear]:
    """Return the layers of a module, one after the other; empty where a layer isn't known here."""
    if module._forward_hooks or module._forward_pre_hooks or module._backward_hooks:
        return []
    if type(module) is nn.Sequential:
        parts = [_layers(part, f"{prefix}{name}.") for name, part in module.named_children()]
        return [layer for part in parts for layer in part] if all(parts) else []
    if type(module) is nn.Linear:
        return [(f"{prefix}weight", f"{prefix}bias")]
    if type(module) is nn.Flatten and (module.start_dim, module.end_dim) == (1, -1):
        return [nn.Identity()]  # inputs are flat here from the start
    return [module] if type(module) in ELEMENTWISE and not getattr(module, "inplace", False) else []


def _linear(layer: Linear, state: State, x: Tensor) -> Tensor:
    """Return (rows, outputs, samples) of (rows, inputs, samples), or of (inputs, samples) where all
    models get the same.
    """
    weight = state[layer[0]]
    bias = state.get(layer[1])
    made = (
        torch.bmm(weight, x)
        if x.dim() == 3
        else (weight.flatten(0, 1) @ x).view(*weight.shape[:2], -1)
    )
    return made if bias is None else made.add_(bias[:, :, None])
