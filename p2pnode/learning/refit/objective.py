"""Recognize a cross-entropy by its gradient, and read the labels from that.

For the probabilities p of a sample with the label y, the gradient of its logits must be

    g = a w[y] (p - t),    t = (1 - e) onehot(y) + e / classes

Here a is one factor for each batch, such as its size and a loss scale, w are class weights, and e
is the label smoothing. One logit with a sigmoid counts as two classes. Anything else contradicts
this: sample weights, focal loss, mixup, distillation, a temperature, a regression.
"""

from collections.abc import Sequence
from dataclasses import dataclass, replace

import numpy as np
from numpy.typing import NDArray

from p2pnode.protocols.refit.sums import Floats

Doubles = NDArray[np.float64]
Integers = NDArray[np.intp]

# Rounding must not look like another loss. So a sample counts as evidence only if its error is
# large enough, and a gradient may be off by a fraction. Both depend on the precision.
ERROR_MIN = 1e-3
ERROR_MIN_PER_EPS = 20
TOLERANCE = 0.01
TOLERANCE_PER_EPS = 8
AGREEING_MIN = 0.99  # Of the evidence.
EVIDENCE_MIN = 16  # Samples, beyond one for each factor that was fitted.
FACTOR_ITERATIONS = 100
SMOOTHING_ITERATIONS = 3
SMOOTHING_MAX = 0.5
SOFTMAX_IMBALANCE_MAX = 0.02  # From rounding. A regression with n outputs has about 1 / sqrt(n).


@dataclass(frozen=True, slots=True)
class Feedback:
    """A batch's logits, and the loss's gradient with respect to them, whose precision is `eps`."""

    logits: Floats
    gradient: Floats
    eps: float


@dataclass(frozen=True, slots=True, kw_only=True)
class Objective:
    """A loss that agrees with the gradients of some samples.

    Attributes:
        labels: Of each sample, or -1 if the loss ignores it, or has overflowed.
        is_verified: False if there was too little evidence to contradict it.
    """

    labels: Integers
    class_weights: Doubles
    smoothing: float
    is_verified: bool

    @property
    def is_plain(self) -> bool:
        """True without class weights and smoothing, which need no evidence to be measured again."""
        return not self.smoothing and bool(np.allclose(self.class_weights, 1, atol=TOLERANCE))


@dataclass(frozen=True, slots=True, kw_only=True)
class _Samples:
    """Each array has a row for each sample. `batches` has the index of its batch."""

    probabilities: Doubles
    gradients: Doubles
    batches: Integers
    error_min: float
    tolerance: float

    def sum_by_batch(self, values: Doubles) -> Doubles:
        return np.bincount(self.batches, values).astype(np.float64)


def read_objective(batches: Sequence[Feedback]) -> Objective | None:
    """Return the objective behind at least one batch, or None if it is not of the known form."""
    samples = _collect(batches)
    gradients = samples.gradients
    # Once a probability has been rounded to 1, the label's gradient is 0.
    labels = np.where(gradients.min(1) < 0, gradients.argmin(1), samples.probabilities.argmax(1))
    return _verify(samples, labels, smoothing=0.0) or _verify_smoothed(samples)


def is_other_loss(batches: Sequence[Feedback]) -> bool:
    """Return True if the batches contradict a cross-entropy."""
    return read_objective(batches) is None


def is_regression(batches: Sequence[Feedback]) -> bool:
    """Return False for any loss on a softmax, whose gradient adds up to zero for each sample."""
    gradients = np.concatenate([batch.gradient for batch in batches])
    gradients = gradients[np.isfinite(gradients).all(1)].astype(np.float64)
    return bool(np.abs(gradients.sum(1)).sum() > SOFTMAX_IMBALANCE_MAX * np.abs(gradients).sum())


def with_two_classes(logits: Floats) -> Floats:
    """Turn one logit into those of two classes."""
    return np.hstack([np.zeros_like(logits), logits]) if logits.shape[1] == 1 else logits


def log_softmax[T: (Floats, Doubles)](logits: T) -> T:
    """Return the logarithms of each row's probabilities."""
    shifted = logits - logits.max(1, keepdims=True)
    result: T = shifted - np.log(np.exp(shifted).sum(1, keepdims=True))
    return result


def smoothed_targets(labels: Integers, classes: int, smoothing: float) -> Floats:
    """Return t for each label."""
    targets = np.full((len(labels), classes), smoothing / classes, np.float32)
    targets[np.arange(len(labels)), labels] += 1 - smoothing
    return targets


def _collect(batches: Sequence[Feedback]) -> _Samples:
    logits = np.concatenate([batch.logits for batch in batches])
    gradients = np.concatenate([batch.gradient for batch in batches]).astype(np.float64)
    if gradients.shape[1] == 1:
        gradients = np.hstack([-gradients, gradients])
    is_broken = ~(np.isfinite(logits).all(1) & np.isfinite(gradients).all(1))
    logits[is_broken] = 0
    gradients[is_broken] = 0
    eps = max(batch.eps for batch in batches)
    return _Samples(
        probabilities=np.exp(log_softmax(with_two_classes(logits).astype(np.float64))),
        gradients=gradients,
        batches=np.repeat(np.arange(len(batches)), [len(batch.logits) for batch in batches]),
        error_min=max(ERROR_MIN, ERROR_MIN_PER_EPS * eps),
        tolerance=max(TOLERANCE, TOLERANCE_PER_EPS * eps),
    )


def _verify(samples: _Samples, labels: Integers, *, smoothing: float) -> Objective | None:
    classes = samples.gradients.shape[1]
    errors = samples.probabilities - smoothed_targets(labels, classes, smoothing)
    error_norms = np.linalg.norm(errors, axis=1)
    gradient_norms = np.linalg.norm(samples.gradients, axis=1)
    is_evidence = (error_norms >= samples.error_min) & (gradient_norms > 0)
    is_ignored = (error_norms >= samples.error_min) & (gradient_norms == 0)

    batches = samples.batches[is_evidence]
    evident_labels = labels[is_evidence]
    log_scales = np.log(gradient_norms[is_evidence] / error_norms[is_evidence])
    factors, log_weights = _fit_factors(log_scales, batches, evident_labels, classes)
    expected = np.exp(factors[batches] + log_weights[evident_labels])[:, None] * errors[is_evidence]
    deviations = np.linalg.norm(expected - samples.gradients[is_evidence], axis=1)
    agreeing = int((deviations <= samples.tolerance * gradient_norms[is_evidence]).sum())
    if agreeing < AGREEING_MIN * len(batches):
        return None
    return Objective(
        labels=np.where(is_ignored, -1, labels),
        class_weights=np.exp(log_weights),
        smoothing=smoothing,
        is_verified=agreeing >= EVIDENCE_MIN + len(set(batches)) + len(set(evident_labels)),
    )


def _fit_factors(
    log_scales: Doubles, batches: Integers, labels: Integers, classes: int
) -> tuple[Doubles, Doubles]:
    """Return log a and log w, whose sums come closest to the samples' scales."""
    batch_sizes = np.maximum(1, np.bincount(batches))
    class_sizes = np.maximum(1, np.bincount(labels, minlength=classes))
    log_weights = np.zeros(classes)
    for _ in range(FACTOR_ITERATIONS):
        factors = np.bincount(batches, log_scales - log_weights[labels]) / batch_sizes
        previous = log_weights
        log_weights = np.bincount(labels, log_scales - factors[batches], classes) / class_sizes
        if np.abs(log_weights - previous).max() < TOLERANCE / FACTOR_ITERATIONS:
            break
    return factors, log_weights


def _verify_smoothed(samples: _Samples) -> Objective | None:
    """With smoothing, a confident sample's gradient points away from its label.

    So the labels follow from t = p - g / a. The largest gradient is a rough first guess of a.
    """
    probabilities = samples.probabilities
    gradients = samples.gradients
    classes = gradients.shape[1]
    largest = np.zeros(samples.batches[-1] + 1)
    np.maximum.at(largest, samples.batches, np.abs(gradients).max(1))
    factors = np.maximum(largest, np.median(largest))
    is_used = gradients.any(1)[:, None]
    for _ in range(SMOOTHING_ITERATIONS):
        labels = (factors[samples.batches, None] * probabilities - gradients).argmax(1)
        onehots = smoothed_targets(labels, classes, 0.0)
        # g = a (p - onehot) + a e (onehot - 1 / classes), by least squares in each batch.
        terms = [(probabilities - onehots) * is_used, (onehots - 1 / classes) * is_used]
        normal = [[samples.sum_by_batch((row * each).sum(1)) for each in terms] for row in terms]
        moments = [samples.sum_by_batch((row * gradients).sum(1)) for row in terms]
        inverses = np.linalg.pinv(np.moveaxis(np.array(normal), -1, 0))
        fitted, products = np.einsum("bij,jb->ib", inverses, np.array(moments))
        factors = np.where(fitted > 0, fitted, factors)
    is_fitted = fitted > 0
    smoothing = float(np.median(products[is_fitted] / fitted[is_fitted])) if is_fitted.any() else 0
    if not 0 < smoothing <= SMOOTHING_MAX:
        return None
    objective = _verify(samples, labels, smoothing=smoothing)
    return objective and replace(objective, smoothing=round(smoothing, 4))
