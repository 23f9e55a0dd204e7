"""Train many multilayer perceptrons at once, with SGD and hand-written backpropagation.

`vmap` handles any module and optimizer, but is several times slower for these models. Only linear
layers and elementwise activations are supported. Samples are the last dimension, because weights
times inputs is twice as fast as inputs times transposed weights.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence

import torch
from torch import Tensor, nn

from p2pnode.protocols.encoding.tensors import State
from p2pnode.simulations.training.optimizers import SGD, OptimizerState, UpdateRule

Linear = tuple[str, str]  # The names of its weight and bias.

# These act on each value separately, so they can process all models at once.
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
    """Trains many multilayer perceptrons at once.

    Args:
        layers: The layers of each model, in order.
        rules: The update rule of each trainable parameter, by name.
    """

    def __init__(self, layers: Sequence[nn.Module | Linear], rules: Mapping[str, SGD]) -> None:
        self._layers = layers
        self._rules = rules
        self._lowest = next(
            index
            for index, layer in enumerate(layers)
            if isinstance(layer, tuple) and rules.keys() & set(layer)
        )

    def step(
        self,
        state: State,
        optimizer_state: OptimizerState,
        inputs: Tensor,
        loss: Callable[[Tensor], Tensor],
        factors: Tensor | None,
    ) -> Tensor:
        """Take one step with each model, in place, and return the losses (rows,).

        Args:
            state: The models' tensors, each of shape (rows, *shape).
            optimizer_state: The momentum buffers.
            inputs: One batch per model, of shape (rows, samples, ...).
            loss: Maps the outputs to losses of shape (rows,).
            factors: Each row's learning rate multiplier, or None if all are 1.
        """
        x = inputs.flatten(2).transpose(1, 2)
        activations = list[tuple[Tensor, Tensor]]()
        for layer in self._layers:
            output = (
                _linear(layer, state, x) if isinstance(layer, tuple) else layer(x.requires_grad_())
            )
            activations.append((x, output))
            x = output.detach()
        losses = loss(x.requires_grad_().transpose(1, 2).contiguous())
        [gradient] = torch.autograd.grad(losses.sum(), [x])
        for index in range(len(self._layers) - 1, self._lowest - 1, -1):
            layer = self._layers[index]
            x, output = activations[index]
            if isinstance(layer, tuple):
                input_gradient = (
                    torch.bmm(state[layer[0]].transpose(1, 2), gradient)
                    if index > self._lowest
                    else gradient
                )
                self._descend(layer, state, optimizer_state, x.detach(), gradient, factors)
                gradient = input_gradient
            else:
                # `grad(output, [x], gradient)` would import torch's compiler, which takes 2 s.
                [gradient] = torch.autograd.grad((output * gradient).sum(), [x])
        return losses.detach()

    def outputs(self, state: State, inputs: Tensor) -> Tensor:
        """Return each model's outputs for the same samples: (rows, samples, outputs).

        Needs evaluation mode, without autograd.
        """
        x = inputs.flatten(1).T
        for layer in self._layers:
            x = _linear(layer, state, x) if isinstance(layer, tuple) else layer(x)
        return x.transpose(1, 2).contiguous()  # A metric may call `view`.

    def _descend(
        self,
        layer: Linear,
        state: State,
        optimizer_state: OptimizerState,
        x: Tensor,
        gradient: Tensor,
        factors: Tensor | None,
    ) -> None:
        """Update a linear layer whose input was `x`, without materializing the weight gradient."""
        weight, bias = layer
        if (rule := self._rules.get(weight)) is not None:
            value = state[weight]
            x_transposed = x.transpose(1, 2)
            if rule.momentum:
                buffer = optimizer_state[weight, "momentum"].baddbmm_(
                    gradient, x_transposed, beta=rule.momentum
                )
                if rule.weight_decay:
                    buffer.add_(value, alpha=rule.weight_decay)
                value.add_(
                    buffer if factors is None else buffer * factors[:, None, None], alpha=-rule.lr
                )
            else:
                scaled = gradient if factors is None else gradient * factors[:, None, None]
                value.baddbmm_(
                    scaled, x_transposed, beta=1 - rule.lr * rule.weight_decay, alpha=-rule.lr
                )
        if (rule := self._rules.get(bias)) is not None:
            # A matrix product would work too, but its rounding depends on the number of rows.
            slots = {slot: optimizer_state[bias, slot] for slot in rule.slots}
            direction = rule.direction(state[bias], gradient.sum(2), slots)
            state[bias].add_(
                direction if factors is None else direction * factors[:, None], alpha=-rule.lr
            )


def perceptrons(
    model: nn.Module, rules: Mapping[str, UpdateRule], *, scheduled: bool
) -> Perceptrons | None:
    """Return a fast trainer for this model, or None if its layers or optimizer are unsupported."""
    layers = _layers(model, "")
    plain = {
        name: rule for name, rule in rules.items() if isinstance(rule, SGD) and not rule.nesterov
    }
    if not layers or not plain or len(plain) != len(rules):
        return None
    if scheduled and any(rule.weight_decay and not rule.momentum for rule in plain.values()):
        return None
    return Perceptrons(layers, plain)


def _layers(module: nn.Module, prefix: str) -> list[nn.Module | Linear]:
    """Return a module's layers in order, or an empty list if any of them is unsupported."""
    if module._forward_hooks or module._forward_pre_hooks or module._backward_hooks:
        return []
    if type(module) is nn.Sequential:
        parts = [_layers(part, f"{prefix}{name}.") for name, part in module.named_children()]
        return [layer for part in parts for layer in part] if all(parts) else []
    if type(module) is nn.Linear:
        return [(f"{prefix}weight", f"{prefix}bias")]
    if type(module) is nn.Flatten and (module.start_dim, module.end_dim) == (1, -1):
        return [nn.Identity()]  # The inputs are already flat.
    return [module] if type(module) in ELEMENTWISE and not getattr(module, "inplace", False) else []


def _linear(layer: Linear, state: State, x: Tensor) -> Tensor:
    """Map (rows, inputs, samples), or a shared (inputs, samples), to (rows, outputs, samples)."""
    weight = state[layer[0]]
    bias = state.get(layer[1])
    output = (
        torch.bmm(weight, x)
        if x.dim() == 3
        else (weight.flatten(0, 1) @ x).view(*weight.shape[:2], -1)
    )
    return output if bias is None else output.add_(bias[:, :, None])
