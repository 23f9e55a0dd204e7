"""A loss that keeps a classifier from forgetting the classes that local data lacks.

With probabilities t of a frozen teacher and s of the model, both at `TEMPERATURE`, a sample costs::

    WEIGHT * sum of (t log(t / s) - t + s) over the lacking classes with s < t

The teacher is thus only a lower bound. It doesn't penalize a class that has become more likely,
and costs nothing on a node that has all classes. Nothing here waits for the device.

Plain cross-entropy pushes the lacking classes down harder than that bound holds them. So while
there is a teacher, it is corrected for the class frequencies, as `BalancedCrossEntropy` always is.

Sources: Hinton et al. 2015, arXiv 1503.02531; Lee et al. 2022 (FedNTD), arXiv 2106.03097;
docs/design/learning.md.
"""

from __future__ import annotations

import copy
from collections.abc import Mapping
from typing import Any

import torch
from torch import Tensor, nn

from p2pnode.errors import ConfigError, ErrorCode, first_line
from p2pnode.tasks.balanced import shifted_cross_entropy
from p2pnode.tasks.running_statistics import measured_layers
from p2pnode.tasks.samples import Batch, call_model
from p2pnode.tasks.task import Task
from p2pnode.training.buffered_data import DEFAULT_IGNORE_INDEX

TEMPERATURE = 4.0
WEIGHT = 8.0
# Local data lacks a class if it has less than this fraction of the mean class's samples. Not tuned.
LACKING_FRACTION = 0.1
COUNT_DECAY = 0.999  # For each batch, so that the counts follow data that changes. Not tuned.


class Distiller:
    """Computes the distillation loss of each batch, while it has a teacher.

    The teacher sees the same batch as the model, so data may be augmented or may change. It is a
    copy of the module that shares the frozen parameters.

    Args:
        task: Provides the model that is trained, and its loss.

    Attributes:
        is_classifier: Whether the last batch had logits of shape (samples, classes) and one integer
            label for each sample. None before the first batch.

    Raises:
        ConfigError: The module cannot be copied.
    """

    def __init__(self, task: Task) -> None:
        self.is_classifier: bool | None = None
        self._model = task.model
        self._needs_balancing = _is_plain_cross_entropy(task.loss)
        self._teacher: nn.Module | None = None
        self._counts: Tensor | None = None  # Counts of recent labels, by class.
        self._copy_model()  # Fail at the start, and not when a member leaves.

    @property
    def teacher_parameters(self) -> dict[str, Tensor]:
        """Views of the teacher's trainable parameters. Empty without a teacher."""
        parameters = () if self._teacher is None else self._teacher.named_parameters()
        return {name: value.detach() for name, value in parameters if value.requires_grad}

    def set_teacher(self, parameters: Mapping[str, Tensor]) -> None:
        """Distill from the model with these trainable parameters, instead of any other teacher."""
        if self._teacher is None:
            self._teacher = self._copy_model()
        for name, value in self._teacher.named_parameters(remove_duplicate=False):
            if name in parameters:
                value.detach().copy_(parameters[name])

    def drop_teacher(self) -> None:
        """Stop distilling, and free the teacher's memory."""
        self._teacher = None
        self._counts = None

    def add_loss(self, loss: Tensor, outputs: Any, batch: Batch) -> Tensor:
        """Return the task's `loss` plus the distillation loss for the model's `outputs`."""
        logits = _logits_of(outputs)
        self.is_classifier = _are_class_scores(logits, batch.targets)
        if self._teacher is None or not self.is_classifier:
            return loss
        with torch.no_grad():
            counts = self._count_labels(batch.targets, classes=logits.shape[1])
            is_lacking = counts < LACKING_FRACTION * counts.mean()
            taught = _soften(_logits_of(call_model(self._teacher, batch.inputs)))
            taught = taught.where(is_lacking & taught.isfinite(), -torch.inf)
        if self._needs_balancing:
            loss = shifted_cross_entropy(logits, batch.targets, counts.log1p())
        # A class with a logit of -inf has no finite difference.
        shortfall = (taught - _soften(logits)).nan_to_num(nan=0.0, posinf=0.0).clamp(min=0.0)
        divergence = taught.exp() * (shortfall + torch.expm1(-shortfall))
        return loss + WEIGHT / len(logits) * divergence.sum()

    def _count_labels(self, labels: Tensor, *, classes: int) -> Tensor:
        """Count a batch, and return the recent number of samples by class. Shape: (classes,)."""
        # `bincount` would wait for the device.
        counts = (labels[:, None] == torch.arange(classes, device=labels.device)).sum(0).float()
        if self._counts is not None:
            counts.add_(self._counts, alpha=COUNT_DECAY)
        self._counts = counts
        return counts

    def _copy_model(self) -> nn.Module:
        frozen = {id(value): value for value in self._model.parameters() if not value.requires_grad}
        try:
            teacher = copy.deepcopy(self._model, frozen)
        except Exception as error:  # This may run the user's code.
            raise ConfigError(
                f"distill_absent needs a copy of the model, but copy.deepcopy failed "
                f"({first_line(error)}); turn the setting off",
                code=ErrorCode.CONFLICTING_SETTINGS,
                subject="distill_absent",
            ) from error
        teacher.zero_grad()
        teacher.eval()
        # The shared model has no running statistics, so the teacher uses those of each batch.
        for layer in measured_layers(teacher):
            layer.train()
        return teacher


def _is_plain_cross_entropy(loss: object) -> bool:
    if type(loss) is not nn.CrossEntropyLoss:
        return loss is nn.functional.cross_entropy
    is_mean = loss.reduction == "mean" and loss.weight is None
    return is_mean and loss.ignore_index == DEFAULT_IGNORE_INDEX and not loss.label_smoothing


def _logits_of(outputs: Any) -> Any:
    return getattr(outputs, "logits", outputs)  # As in transformers.


def _are_class_scores(logits: Any, labels: Any) -> bool:
    if not isinstance(logits, Tensor) or not isinstance(labels, Tensor):
        return False
    has_classes = logits.dim() == 2 and logits.shape[1] > 1
    return has_classes and labels.shape == logits.shape[:1] and not labels.is_floating_point()


def _soften(logits: Tensor) -> Tensor:
    return (logits.float() / TEMPERATURE).log_softmax(1)
