"""Hints on the likely fault where a model or a loss doesn't take a batch, and on its remedy:
torch's own messages seldom name them.

Owns those sentences; each begins with a semicolon, since it continues an error's text. Must never
decide what is refused: it is called only after a failure.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import torch
from torch import Tensor, nn

from p2pnode.tasks.samples import Batch, leaves, tensors_in


def failure_hint(model: nn.Module, outputs: Any, batch: Batch, *, is_training: bool = True) -> str:
    """Return the likely cause of an error of `model` (`outputs` is None) or else of the loss; empty
    if it isn't known.
    """
    if is_training and batch.size == 1:
        return (
            "; the batch has one sample, and normalisation layers want two: give more samples, or "
            "a larger batch_size"
        )
    return (
        _of_inputs(model, batch.inputs) if outputs is None else _of_targets(outputs, batch.targets)
    )


def label_range_hint(outputs: Any, targets: Any) -> str:
    """Return the fault of labels that are higher than the outputs have classes; empty if there are
    none.
    """
    return (
        ""
        if (labels := _labels(outputs, targets)) is None or labels[1] < outputs.shape[1]
        else _range(*labels, outputs)
    )


def nonfinite_loss_hint(batch: Batch) -> str:
    """Return why no loss of this batch can be finite, if inputs or targets are at fault; else
    empty.
    """
    for what, value in (("inputs", batch.inputs), ("targets", batch.targets)):
        if any(not part.isfinite().all() for part in tensors_in(value)):
            return (
                f"; {what} have values that aren't finite: leave those samples out, or have the "
                "loss pass them over"
            )
    targets = [part for part in tensors_in(batch.targets) if part.dtype == torch.long]
    if targets and all((part < 0).all() for part in targets):
        return (
            "; no sample of the batch has a label to learn from: take larger batches, or samples "
            "that have one"
        )
    return ""


def _of_inputs(model: nn.Module, inputs: Any) -> str:
    known = {value.dtype for value in model.parameters() if value.is_floating_point()}
    rows = [
        layer.num_embeddings
        for layer in model.modules()
        if isinstance(layer, nn.Embedding | nn.EmbeddingBag)
    ]
    for part in tensors_in(inputs):
        if rows and not part.is_floating_point():
            if part.numel() and int(part.max()) >= min(rows):
                return (
                    f"; inputs go up to {int(part.max())}, and an embedding has {min(rows)} rows: "
                    f"0 to {min(rows) - 1}"
                )
        elif known and part.dtype not in known:
            wanted = min(known, key=str)
            remedy = "inputs / 255" if part.dtype == torch.uint8 else f"inputs.to({wanted})"
            return (
                f"; inputs are {_dtype(part)}, and the model's parameters "
                f"{str(wanted).removeprefix('torch.')}: give {remedy}"
            )
    return f"; {found}" if (found := _listed("inputs", inputs)) else ""


def _of_targets(outputs: Any, targets: Any) -> str:
    if any(isinstance(leaf, str) for leaf in leaves(targets)):
        return "; targets are text: give numbers"
    if not isinstance(outputs, Tensor):
        parts = f" of {', '.join(map(str, outputs))}" if isinstance(outputs, Mapping) else ""
        example = (
            ", such as outputs['logits']"
            if isinstance(outputs, Mapping) and "logits" in outputs
            else ""
        )
        return (
            f"; the model returns a {type(outputs).__name__}{parts}: have the loss take what it "
            f"needs of that{example}"
        )
    if not isinstance(targets, Tensor):
        return (
            f"; targets are a {type(targets).__name__} of tensors: have each sample's target be "
            "one array"
        )
    labels = _labels(outputs, targets)
    if (
        labels is not None
        and outputs.shape[1] > 1
        and not 0 <= labels[0] <= labels[1] < outputs.shape[1]
    ):
        return _range(*labels, outputs)
    remedy = ""
    (first, *more) = tuple(outputs.shape) or (1,)
    cast = "" if outputs.dtype == targets.dtype else f".to({outputs.dtype})"
    if outputs.shape == targets.shape:
        remedy = cast and f"targets{cast}"
    elif outputs.shape == (*targets.shape, 1):
        remedy = f"targets.unsqueeze(-1){cast}, or the model an output for each class"
    elif more and targets.shape == (first, 1, *more[1:]):
        remedy = "targets.squeeze(1).long(), the numbers of classes"
    elif more and targets.shape == (first, *more[1:]) and targets.dtype != torch.long:
        remedy = "targets.long(), the numbers of classes"
    return f"; {_listed('outputs', outputs)}, {_listed('targets', targets)}" + (
        f": give {remedy}" if remedy else ""
    )


def _labels(outputs: Any, targets: Any) -> tuple[int, int] | None:
    """Return the lowest and the highest label, where targets are class numbers and `outputs` has a
    value for each class.
    """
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


def _range(low: int, high: int, outputs: Tensor) -> str:
    classes = outputs.shape[1]
    return (
        f"; labels go from {low} to {high}, but the model's {classes} outputs stand for the "
        f"classes 0 to {classes - 1}"
    )


def _listed(what: str, value: Any) -> str:
    """Return `inputs are float32 of shape (2, 8)`; empty for a value without tensors."""
    parts = [f"{_dtype(part)} of shape {tuple(part.shape)}" for part in tensors_in(value)]
    return f"{what} are {' and '.join(parts)}" if parts else ""


def _dtype(value: Tensor) -> str:
    return str(value.dtype).removeprefix("torch.")
