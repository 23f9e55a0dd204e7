"""Running statistics of a model, measured again: batch norms divide by them, and they fit only the
weights they were measured with.

Owns the choice of layers. Must never change a parameter, or a layer that its model keeps in
evaluation mode.

Source: stochastic weight averaging, Izmailov et al. 2018 (arXiv 1803.05407), section 3.2, and
`torch.optim.swa_utils.update_bn`, which takes only tensors as inputs and leaves dropout on.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator

import torch
from torch import Tensor, nn
from torch.nn.modules.batchnorm import _NormBase

from p2pnode.tasks.samples import Batch, call_model


def remember(values: Iterable[Tensor]) -> Callable[[], None]:
    """Copy these tensors. Return a function that restores their values."""
    held = [(value, value.clone()) for value in values]

    def restore() -> None:
        for value, before in held:
            value.copy_(before)

    return restore


def tracked_statistics(model: nn.Module) -> Iterator[Tensor]:
    """Yield the running statistics that follow the data while `model` is trained."""
    return (value for layer in measured_layers(model) for value in layer.buffers())


def measured_layers(model: nn.Module) -> list[_NormBase]:
    """Return the layers whose statistics follow the data while `model` is trained."""
    modes = [(layer, layer.training) for layer in model.modules()]
    model.train()
    found = [
        layer
        for layer, _ in modes
        if isinstance(layer, _NormBase) and layer.training and layer.running_mean is not None
    ]
    for layer, was_training in modes:
        layer.training = was_training
    return found


def has_finite_statistics(model: nn.Module) -> bool:
    """Return True if all running statistics are finite: one batch with a NaN in it spoils them for
    ever.
    """
    return all(value.isfinite().all() for value in tracked_statistics(model))


def measure_statistics(model: nn.Module, batches: Iterable[Batch]) -> None:
    """Set running statistics to the mean over `batches` (of at least two samples), with the present
    weights.
    """
    layers = measured_layers(model)
    usable = [batch for batch in batches if batch.size > 1] if layers else []
    if not usable:
        return
    model.eval()
    momenta = [layer.momentum for layer in layers]
    for layer in layers:
        layer.train()
        layer.reset_running_stats()
        layer.momentum = None  # a plain mean over all batches
    try:
        with torch.no_grad():
            for batch in usable:
                call_model(model, batch.inputs)
    finally:
        for layer, momentum in zip(layers, momenta, strict=True):
            layer.momentum = momentum
            layer.eval()
