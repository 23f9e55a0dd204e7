"""Suggest the cause and the remedy when a model or a loss fails on a batch.

torch's own messages seldom name them. A hint continues an error message, so it starts with a
semicolon, or is empty. Hints are computed only after a failure, and never decide what is rejected.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import torch
from torch import Tensor, nn

from p2pnode.tasks.samples import Batch, leaves, tensors_in


def failure_hint(model: nn.Module, outputs: Any, batch: Batch, *, is_training: bool = True) -> str:
    """Return a hint for a failure of `model` (if `outputs` is None) or of the loss."""
    if is_training and batch.size == 1:
        return (
            "; the batch has one sample, and normalization layers need two: add samples, or use "
            "a larger batch_size"
        )
    return (
        _inputs_hint(model, batch.inputs)
        if outputs is None
        else _targets_hint(outputs, batch.targets)
    )


def nonfinite_loss_hint(batch: Batch) -> str:
    """Return a hint if the inputs or targets explain why the batch's loss is not finite."""
    for role, value in (("inputs", batch.inputs), ("targets", batch.targets)):
        if any(not part.isfinite().all() for part in tensors_in(value)):
            return (
                f"; {role} have values that aren't finite: remove those samples, or mask them "
                "in the loss"
            )
    targets = [part for part in tensors_in(batch.targets) if part.dtype == torch.long]
    if targets and all((part < 0).all() for part in targets):
        return (
            "; the batch has no labeled sample: use larger batches, or remove the unlabeled samples"
        )
    return ""


def _inputs_hint(model: nn.Module, inputs: Any) -> str:
    dtypes = {value.dtype for value in model.parameters() if value.is_floating_point()}
    vocabulary_sizes = [
        layer.num_embeddings
        for layer in model.modules()
        if isinstance(layer, nn.Embedding | nn.EmbeddingBag)
    ]
    for part in tensors_in(inputs):
        if vocabulary_sizes and not part.is_floating_point():
            if part.numel() and int(part.max()) >= min(vocabulary_sizes):
                return (
                    f"; inputs go up to {int(part.max())}, and an embedding has "
                    f"{min(vocabulary_sizes)} rows: 0 to {min(vocabulary_sizes) - 1}"
                )
        elif dtypes and part.dtype not in dtypes:
            expected = min(dtypes, key=str)
            remedy = "inputs / 255" if part.dtype == torch.uint8 else f"inputs.to({expected})"
            return (
                f"; inputs are {_dtype_name(part)}, and the model's parameters "
                f"{str(expected).removeprefix('torch.')}: use {remedy}"
            )
    description = _describe_tensors("inputs", inputs)
    return f"; {description}" if description else ""


def _targets_hint(outputs: Any, targets: Any) -> str:
    if any(isinstance(leaf, str) for leaf in leaves(targets)):
        return "; targets are text: encode them as numbers"
    if not isinstance(outputs, Tensor):
        return _structured_outputs_hint(outputs)
    if not isinstance(targets, Tensor):
        return f"; targets are a {type(targets).__name__} of tensors: use one array per target"
    labels = _label_range(outputs, targets)
    if labels is not None and outputs.shape[1] > 1:
        low, high = labels
        if low < 0 or high >= outputs.shape[1]:
            return _range_hint(low, high, outputs)
    hint = f"; {_describe_tensors('outputs', outputs)}, {_describe_tensors('targets', targets)}"
    conversion = _suggest_conversion(outputs, targets)
    return f"{hint}: use {conversion}" if conversion else hint


def _structured_outputs_hint(outputs: Any) -> str:
    description = type(outputs).__name__
    remedy = "select the right tensor in the loss"
    if isinstance(outputs, Mapping):
        description += f" of {', '.join(map(str, outputs))}"
        if "logits" in outputs:
            remedy += ", such as outputs['logits']"
    return f"; the model returns a {description}: {remedy}"


def _suggest_conversion(outputs: Tensor, targets: Tensor) -> str:
    cast = "" if outputs.dtype == targets.dtype else f".to({outputs.dtype})"
    if outputs.shape == targets.shape:
        return f"targets{cast}" if cast else ""
    if outputs.shape == (*targets.shape, 1):
        return f"targets.unsqueeze(-1){cast}, or one model output per class"
    if outputs.dim() < 2:
        return ""
    batch_size, _, *extra_dims = outputs.shape
    if targets.shape == (batch_size, 1, *extra_dims):
        return "targets.squeeze(1).long(), the class indices"
    if targets.shape == (batch_size, *extra_dims) and targets.dtype != torch.long:
        return "targets.long(), the class indices"
    return ""


def _label_range(outputs: Any, targets: Any) -> tuple[int, int] | None:
    """Return the lowest and highest label, or None if this is not a classification."""
    if (
        not (isinstance(outputs, Tensor) and isinstance(targets, Tensor))
        or outputs.dim() != targets.dim() + 1
    ):
        return None
    if targets.is_floating_point() or targets.dtype == torch.bool or not targets.numel():
        return None
    if outputs.shape[:1] + outputs.shape[2:] != targets.shape:
        return None
    return int(targets.min()), int(targets.max())


def _range_hint(low: int, high: int, outputs: Tensor) -> str:
    classes = outputs.shape[1]
    return (
        f"; labels go from {low} to {high}, but the model's {classes} outputs represent the "
        f"classes 0 to {classes - 1}"
    )


def _describe_tensors(role: str, value: Any) -> str:
    """Return a phrase such as `inputs are float32 of shape (2, 8)`, or nothing without tensors."""
    parts = [f"{_dtype_name(part)} of shape {tuple(part.shape)}" for part in tensors_in(value)]
    return f"{role} are {' and '.join(parts)}" if parts else ""


def _dtype_name(value: Tensor) -> str:
    return str(value.dtype).removeprefix("torch.")
