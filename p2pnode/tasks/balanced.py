"""Cross-entropy for nodes with skewed labels, so that they don't forget their rare classes.

A node that hardly sees a class learns never to predict it, and every merge has to undo that. With
the log of each class's frequency added to its logit, the model learns what distinguishes the
classes, not how often they occur locally. Losses that are used for evaluation are not changed.

Sources: logit adjustment (Menon et al. 2021, arXiv 2007.07314), balanced softmax (Ren et al. 2020,
arXiv 2007.10740), and for federated learning FedLC (Zhang et al. 2022, arXiv 2209.00189).
"""

from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import replace

import torch
from numpy.typing import ArrayLike
from torch import Tensor
from torch.nn.functional import cross_entropy

from p2pnode.errors import ConfigError, ErrorCode
from p2pnode.tasks.task import Task

_is_training = ContextVar("is_training", default=False)


@contextmanager
def training_without_gradients() -> Iterator[None]:
    """Make `BalancedCrossEntropy` adjust its logits under `no_grad`, even inside another loss."""
    token = _is_training.set(True)
    try:
        yield
    finally:
        _is_training.reset(token)


class BalancedCrossEntropy:
    """Like `torch.nn.functional.cross_entropy`, but corrected for the local class frequencies.

    Use it in `models`, `modest` and `scalars` mode. `sparse` mode corrects for differing data
    itself, and this loss then lowers the accuracy. In that mode, a node replaces it in a `Task`
    with plain cross-entropy. It cannot do so in a training loop.

    Under `torch.no_grad()`, as during evaluation and in the validation check of a merge, it is
    plain cross-entropy. The forward passes with which `scalars` mode trains are adjusted.

    Args:
        labels: The class indices of all local training samples, in any shape. Negative values are
            ignored.

    Raises:
        ConfigError: `labels` are not integers.

    Example:
        ```python
        loss_fn = BalancedCrossEntropy(train_labels)
        loss = loss_fn(model(inputs), labels)
        ```
    """

    def __init__(self, labels: ArrayLike | Tensor) -> None:
        indices = torch.as_tensor(labels).flatten()
        if indices.is_floating_point() or indices.is_complex() or indices.dtype == torch.bool:
            raise ConfigError(
                f"BalancedCrossEntropy expects integer class indices, got {indices.dtype}",
                code=ErrorCode.INVALID_VALUE,
                subject="labels",
            )
        self._counts = torch.bincount(indices[indices >= 0].long().cpu())
        # Cached for the number of classes and the device of the last outputs.
        self._shift: Tensor | None = None

    def __call__(self, outputs: Tensor, targets: Tensor) -> Tensor:
        """Compute the loss of a batch.

        Args:
            outputs: Logits of shape (batch, classes, ...), or a `transformers` output with those.
            targets: Class indices of shape (batch, ...).

        Returns:
            The mean loss, as a scalar tensor.

        Raises:
            ValueError: `labels` contained a class for which the model has no output.
        """
        outputs = getattr(outputs, "logits", outputs)
        if not (torch.is_grad_enabled() or _is_training.get()):
            return cross_entropy(outputs, targets)
        classes = outputs.shape[min(1, outputs.dim() - 1)]
        if (
            self._shift is None
            or len(self._shift) != classes
            or self._shift.device != outputs.device
        ):
            self._shift = self._log_shares(classes).to(outputs.device)
        trailing_dims = [1] * (outputs.dim() - 2)
        return cross_entropy(outputs + self._shift.view(-1, *trailing_dims), targets)

    def _log_shares(self, classes: int) -> Tensor:
        """Return the log frequency of each class, with add-one smoothing. Shape: (classes,)."""
        if len(self._counts) > classes:
            raise ValueError(
                f"labels go up to {len(self._counts) - 1}, but the model has outputs for "
                f"{classes} classes only"
            )
        counts = (
            torch.nn.functional.pad(self._counts, (0, classes - len(self._counts))).double() + 1
        )
        return (counts / counts.sum()).log().float()


def without_balancing(task: Task) -> Task:
    """Return a copy of `task` with plain cross-entropy if its loss is balanced, or else `task`."""
    if isinstance(task.loss, BalancedCrossEntropy):
        return replace(task, loss=cross_entropy)
    return task


def task_for_mode(task: Task, mode: str) -> Task:
    """Return `task` as a mode trains it.

    Drift correction leads to the optimum of the mean of the members' losses. If each member shifts
    its logits, that optimum never has to tell the classes of different members apart.
    """
    return without_balancing(task) if mode == "sparse" else task
