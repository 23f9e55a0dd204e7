"""Recompute a model's running statistics, which are valid only for the weights that produced them.

Parameters, and layers that the model or its task keeps in evaluation mode, are never changed.

Sources: stochastic weight averaging (Izmailov et al. 2018, arXiv 1803.05407, section 3.2), and
`torch.optim.swa_utils.update_bn`, which accepts only tensors as inputs and leaves dropout on.
"""

from collections.abc import Iterable, Iterator
from functools import partial

import torch
from torch import Tensor, nn
from torch.nn.modules.batchnorm import _NormBase

from p2pnode.learning.forward import call_model
from p2pnode.protocols.spsa.parameters import keeping_memory
from p2pnode.tasks.samples import Batch


def keep_evaluation_modes(model: nn.Module) -> None:
    """Make `model.train()` skip the normalization layers that a task has put in evaluation mode.

    A whole model in that mode states no wish, because `from_pretrained` returns one. Only its
    frozen layers then keep the mode. Copies of the model behave alike.
    """
    for layer in model.modules():
        if not isinstance(layer, _NormBase) or layer.training:
            continue
        is_trained = not layer.affine or any(each.requires_grad for each in layer.parameters())
        if model.training or not is_trained:
            vars(layer)["train"] = partial(_stay_in_mode, layer)


def _stay_in_mode(layer: nn.Module, mode: bool = True) -> nn.Module:
    """Unlike a layer that the swarm has frozen, this one needs no clipping, and copies keep it."""
    return layer


def tracked_statistics(model: nn.Module) -> Iterator[Tensor]:
    """Yield the running statistics that training updates."""
    return (value for layer in measured_layers(model) for value in layer.buffers())


def measured_layers(model: nn.Module) -> list[_NormBase]:
    """Return the normalization layers whose running statistics training updates."""
    modes = [(layer, layer.training) for layer in model.modules()]
    model.train()
    layers = [
        layer
        for layer, _ in modes
        if isinstance(layer, _NormBase) and layer.training and layer.running_mean is not None
    ]
    for layer, was_training in modes:
        layer.training = was_training
    return layers


def has_finite_statistics(model: nn.Module) -> bool:
    """Return True if all running statistics are finite. One NaN corrupts them permanently."""
    return all(value.isfinite().all() for value in tracked_statistics(model))


def measure_statistics(model: nn.Module, batches: Iterable[Batch]) -> None:
    """Set the running statistics to their mean over `batches`, skipping batches of one sample."""
    layers = measured_layers(model)
    usable = [batch for batch in batches if batch.size > 1] if layers else []
    if not usable:
        return
    model.eval()
    momenta = [layer.momentum for layer in layers]
    for layer in layers:
        layer.train()
        layer.reset_running_stats()
        layer.momentum = None  # A cumulative average.
    try:
        with torch.no_grad(), keeping_memory(model):
            for batch in usable:
                call_model(model, batch.inputs)
    finally:
        for layer, momentum in zip(layers, momenta, strict=True):
            layer.momentum = momentum
            layer.eval()
