"""Cross-entropy for nodes whose labels are skewed: a node doesn't unlearn its rare classes between
two merges.

Owns the count of each class among a node's labels, and the shift of the outputs that follows from
it during training. Must never change a loss by which a model is judged.

A node that hardly sees a class learns never to predict it, and each merge with others has to undo
that. With the log of each class's share added to its output, the model learns what tells classes
apart, and not how often they occur here. Sources: logit adjustment (Menon et al. 2021, arXiv
2007.07314), balanced softmax (Ren et al. 2020, arXiv 2007.10740), and for federated learning FedLC
(Zhang et al. 2022, arXiv 2209.00189). Measured gain: docs/figures/gossip.md.
"""

from __future__ import annotations

import torch
from numpy.typing import ArrayLike
from torch import Tensor
from torch.nn.functional import cross_entropy

from p2pnode.errors import ConfigError


class BalancedCrossEntropy:
    """Loss like `torch.nn.functional.cross_entropy`, corrected for how often each class occurs
    among a node's own `labels`.

    `labels`: the class numbers of all that this node trains on, of any shape; those below zero are
    ignored, as by cross-entropy. Call it with outputs and targets as cross-entropy takes them.
    Where no gradients are recorded (`torch.no_grad()`) it is plain cross-entropy, as in tests and
    in the judging of merges. Raises ConfigError for labels that aren't class numbers.
    """

    def __init__(self, labels: ArrayLike | Tensor) -> None:
        known = torch.as_tensor(labels).flatten()
        if known.is_floating_point() or known.is_complex() or known.dtype == torch.bool:
            raise ConfigError(
                "BalancedCrossEntropy wants the class numbers of a node's samples, not "
                f"{known.dtype}; give whole ones."
            )
        self._counts = torch.bincount(known[known >= 0].long().cpu())
        # For the number of classes and the device of the last outputs.
        self._added: Tensor | None = None

    def __call__(self, outputs: Tensor, targets: Tensor) -> Tensor:
        """Return the mean loss of a batch."""
        if not torch.is_grad_enabled():
            return cross_entropy(outputs, targets)
        classes = outputs.shape[min(1, outputs.dim() - 1)]
        if (
            self._added is None
            or len(self._added) != classes
            or self._added.device != outputs.device
        ):
            self._added = self.log_shares(classes).to(outputs.device)
        return shifted_cross_entropy(outputs, targets, self._added)

    def log_shares(self, classes: int) -> Tensor:
        """Return the log of each class's share (classes,).

        Each count is raised by one sample, so that no share is zero.
        """
        if len(self._counts) > classes:
            raise ValueError(
                f"labels go up to {len(self._counts) - 1}, but the model has outputs for "
                f"{classes} classes only"
            )
        counts = (
            torch.nn.functional.pad(self._counts, (0, classes - len(self._counts))).double() + 1
        )
        return (counts / counts.sum()).log().float()


def shifted_cross_entropy(outputs: Tensor, targets: Tensor, log_shares: Tensor) -> Tensor:
    """Return the cross-entropy with `log_shares` (classes,) added to the outputs."""
    return cross_entropy(outputs + log_shares.view(-1, *[1] * (outputs.dim() - 2)), targets)
