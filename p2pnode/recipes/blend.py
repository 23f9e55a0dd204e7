"""A weighted mean of several models' probabilities or values (stacking; Breiman 1996).

A member's own models know neither its partners' classes nor their ranges of values. Both stay with
the shared model, because the member's held-out examples can't reveal that loss.
"""

from collections.abc import Mapping

import torch
from torch import Tensor, nn

from p2pnode.recipes.description import ModelName, TableDescription
from p2pnode.recipes.examples import Examples
from p2pnode.recipes.lbfgs import minimize

FOLDS = 5
# In the swarm's standard deviations.
RANGE_MARGIN = 0.2
COVERAGE_MIN = 1.6  # How far a member's mean ± 2 deviations reach if it is like the others.
ERROR_MIN = 1e-30
# A Dirichlet prior on the weights, in examples. A few held-out examples then can't decide alone.
PRIOR_COUNTS = {
    ModelName.LINEAR: 0.5,
    ModelName.BOOSTING: 1.5,
    ModelName.NETWORK: 0.5,
    ModelName.SHARED: 2.0,
    ModelName.FINE_TUNED: 2.0,
}

Outputs = Mapping[ModelName, Tensor]


class Blend(nn.Module):
    """Maps inputs to log-probabilities or values.

    Attributes:
        has_class: For each class, whether the member has examples of it. Empty for regression.
        ranges: The lowest and the highest familiar value of each measurement.
    """

    weights: Tensor
    has_class: Tensor
    ranges: Tensor

    def __init__(self, description: TableDescription, parts: Mapping[ModelName, nn.Module]) -> None:
        super().__init__()
        self.names = [name for name in ModelName if name in parts]
        self.parts = nn.ModuleDict({name.value: parts[name] for name in self.names})
        self._measurements = description.measurements
        self.register_buffer("weights", torch.zeros(len(parts), dtype=torch.float64))
        self.register_buffer("has_class", torch.zeros(len(description.classes), dtype=torch.bool))
        self.register_buffer("ranges", torch.zeros(2, len(self._measurements)))

    def forward(self, inputs: Tensor) -> Tensor:
        outputs = {name: self.parts[name](inputs) for name in self.names}
        return self._mix(self._stack(inputs, outputs), self.weights).float()

    def shares(self) -> dict[str, float]:
        """Return each part's weight."""
        return dict(zip(self.parts, self.weights.tolist(), strict=True))

    def describe(self) -> str:
        """Return the weights as text."""
        return ", ".join(f"{share:.0%} {name}" for name, share in self.shares().items())

    def fit(self, training: Examples, validation: Examples, outputs: Outputs) -> Tensor:
        """Choose the weights by the parts' `outputs` for the held-out examples.

        Returns:
            Cross-validated outputs: each example's come from weights that were chosen without it.
        """
        self.has_class = torch.isin(torch.arange(len(self.has_class)), training.targets.long())
        self.ranges = _familiar_ranges(training.inputs[:, self._measurements])
        targets = validation.targets
        stacked = self._stack(validation.inputs, outputs)
        self.weights = self._best_weights(stacked, targets)
        mixed = torch.empty(stacked.shape[:-1])
        for fold in range(FOLDS):
            is_tested = torch.arange(len(targets)) % FOLDS == fold
            weights = self._best_weights(stacked[~is_tested], targets[~is_tested])
            mixed[is_tested] = self._mix(stacked[is_tested], weights).float()
        return mixed

    @property
    def _is_classifier(self) -> bool:
        return len(self.has_class) > 0

    def _stack(self, inputs: Tensor, outputs: Outputs) -> Tensor:
        """Return values (examples, parts) or log-probabilities (examples, classes, parts)."""
        stacked = torch.stack([outputs[name] for name in self.names], dim=-1).double()
        if self._is_classifier:
            stacked = stacked.log_softmax(1)
        if ModelName.SHARED not in self.names:
            return stacked
        shared = stacked[..., [self.names.index(ModelName.SHARED)]]
        if self._is_classifier:
            known = self.has_class
            remainder = shared[:, known].logsumexp(1, keepdim=True)
            stacked[:, known] = stacked[:, known].log_softmax(1) + remainder
            stacked[:, ~known] = shared[:, ~known]
        values = inputs[:, self._measurements]
        is_unfamiliar = ((values < self.ranges[0]) | (values > self.ranges[1])).any(1)
        stacked[is_unfamiliar] = shared[is_unfamiliar]
        return stacked

    def _mix(self, stacked: Tensor, weights: Tensor) -> Tensor:
        if self._is_classifier:
            return (stacked + weights.log()).logsumexp(-1)
        return stacked @ weights

    def _best_weights(self, stacked: Tensor, targets: Tensor) -> Tensor:
        counts = torch.tensor([PRIOR_COUNTS[name] for name in self.names], dtype=torch.float64)
        logits = nn.Parameter(counts.log())
        if self._is_classifier:
            stacked = stacked[torch.arange(len(targets)), targets]

        def negative_log_posterior() -> Tensor:
            mixed = self._mix(stacked, logits.softmax(0))
            if self._is_classifier:
                misfit = -mixed.sum()
            else:  # Normal errors of unknown variance.
                misfit = len(targets) / 2 * ((mixed - targets).square().sum() + ERROR_MIN).log()
            return misfit - counts @ logits.log_softmax(0)

        minimize(negative_log_posterior, [logits])
        return logits.detach().softmax(0)


def _familiar_ranges(values: Tensor) -> Tensor:
    """Return bounds of shape (2, columns), for values in the swarm's standardization.

    A side is open unless the partners have more examples there. Next year is new to all of them.
    """
    mean = values.mean(0)
    reach = 2 * (values - mean).square().mean(0).sqrt()
    is_constant_everywhere = ~values.any(0)
    is_open = (torch.stack([reach - mean, reach + mean]) >= COVERAGE_MIN) | is_constant_everywhere
    bounds = torch.stack([values.amin(0) - RANGE_MARGIN, values.amax(0) + RANGE_MARGIN])
    return torch.where(is_open, torch.tensor([[-torch.inf], [torch.inf]]), bounds)
