"""Only a cross-entropy is recognized, and then with its labels, class weights and smoothing."""

from functools import partial

import numpy as np
import pytest
import torch
from torch.nn import functional as F

from p2pnode.learning.refit.objective import is_regression, read_objective
from p2pnode.learning.refit.observing import make_feedback

WEIGHTS = torch.tensor([1.0, 4.0, 0.5, 2.0, 1.0])


def observe(loss, *, classes=5, size=32, batches=12, confidence=3.0, dtype=torch.float32):
    """Return the feedback of a model that is mostly right, under changing loss scales."""
    generator = torch.Generator().manual_seed(0)
    feedback = []
    all_labels = []
    for index in range(batches):
        labels = torch.randint(max(2, classes), (size,), generator=generator)
        signal = F.one_hot(labels, classes) if classes > 1 else labels[:, None] - 0.5
        logits = 1.5 * torch.randn(size, classes, generator=generator) + confidence * signal
        logits = logits.to(dtype).requires_grad_()
        (2 ** (index // 6) * loss(logits.float(), labels)).backward()
        feedback.append(make_feedback(logits, logits.grad))
        all_labels.append(labels)
    return feedback, torch.cat(all_labels).numpy()


def with_sigmoid(logits, labels, **options):
    return F.binary_cross_entropy_with_logits(logits[:, 0], labels.float(), **options)


@pytest.mark.parametrize(
    ("loss", "options"),
    [
        (F.cross_entropy, {}),
        (F.cross_entropy, {"classes": 2}),
        (F.cross_entropy, {"classes": 100}),
        (F.cross_entropy, {"dtype": torch.bfloat16}),
        (F.cross_entropy, {"confidence": 6.0}),
        (partial(F.cross_entropy, reduction="sum"), {}),
        (lambda logits, labels: F.nll_loss(logits.log_softmax(1), labels), {}),
        (with_sigmoid, {"classes": 1}),
    ],
)
def test_reads_the_labels(loss, options):
    feedback, labels = observe(loss, **options)
    objective = read_objective(feedback)
    assert objective.is_verified
    assert objective.smoothing == 0
    assert np.array_equal(objective.labels, labels)
    weights = objective.class_weights[np.unique(labels)]
    assert weights.max() / weights.min() == pytest.approx(1, abs=0.02)


@pytest.mark.parametrize("classes", [2, 5, 100])
@pytest.mark.parametrize("smoothing", [0.05, 0.2])
def test_reads_the_smoothing(classes, smoothing):
    loss = partial(F.cross_entropy, label_smoothing=smoothing)
    feedback, labels = observe(loss, classes=classes, confidence=4.0)
    objective = read_objective(feedback)
    assert objective.smoothing == pytest.approx(smoothing, abs=1e-3)
    assert np.array_equal(objective.labels, labels)


def test_reads_the_class_weights():
    weights = read_objective(observe(partial(F.cross_entropy, weight=WEIGHTS))[0]).class_weights
    assert weights / weights[0] == pytest.approx(WEIGHTS.numpy(), rel=0.01)
    loss = partial(with_sigmoid, pos_weight=torch.tensor(3.0))
    weights = read_objective(observe(loss, classes=1)[0]).class_weights
    assert weights[1] / weights[0] == pytest.approx(3, rel=0.01)


def test_leaves_out_ignored_samples_and_overflows():
    feedback, labels = observe(partial(F.cross_entropy, ignore_index=0))
    feedback[0].gradient[:] = np.inf
    read = read_objective(feedback).labels
    assert (read[:32] == -1).all()
    assert (read[labels == 0] == -1).mean() > 0.9  # The others are too certain to matter.
    assert np.array_equal(read[32:][labels[32:] > 0], labels[32:][labels[32:] > 0])


def each(logits, labels):
    return F.cross_entropy(logits, labels, reduction="none")


OTHER_LOSSES = {
    "sample weights": lambda z, y: (each(z, y) * torch.linspace(0.5, 1.5, len(y))).mean(),
    "a few sample weights": lambda z, y: each(z, y).mean() + each(z, y)[0] / len(y),
    "focal": lambda z, y: ((1 - (-each(z, y)).exp()) ** 2 * each(z, y)).mean(),
    "mixup": lambda z, y: 0.7 * F.cross_entropy(z, y) + 0.3 * F.cross_entropy(z, y.flip(0)),
    "temperature": lambda z, y: F.cross_entropy(z / 2, y),
    "adjusted logits": lambda z, y: F.cross_entropy(z + WEIGHTS.log(), y),
    "softmax twice": lambda z, y: F.cross_entropy(z.softmax(1), y),
    "weights with smoothing": partial(F.cross_entropy, weight=WEIGHTS, label_smoothing=0.1),
    "a sigmoid for each class": lambda z, y: F.binary_cross_entropy_with_logits(
        z, F.one_hot(y, 5).float()
    ),
    "hinge": F.multi_margin_loss,
    "regression": lambda z, y: F.mse_loss(z, F.one_hot(y, 5).float()),
}


@pytest.mark.parametrize("name", OTHER_LOSSES)
def test_refuses_another_loss(name):
    assert read_objective(observe(OTHER_LOSSES[name])[0]) is None


def test_refuses_a_regression_with_one_output():
    feedback, _ = observe(lambda z, y: F.mse_loss(z[:, 0], y.float()), classes=1)
    assert read_objective(feedback) is None


def test_single_samples_prove_nothing():
    objective = read_objective(observe(OTHER_LOSSES["focal"], size=1, batches=12)[0])
    assert objective is None or not objective.is_verified


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
@pytest.mark.parametrize("outputs", [1, 5, 500])
def test_tells_a_regression_from_any_loss_on_a_softmax(outputs, dtype):
    def squared_error(logits, labels):
        return (logits - torch.randn_like(logits)).square().mean()

    def with_sample_weights(logits, labels):
        return (F.cross_entropy(logits, labels, reduction="none") * (1 + labels)).mean()

    assert is_regression(observe(squared_error, classes=outputs, dtype=dtype)[0])
    assert not is_regression(observe(with_sample_weights, classes=outputs + 1, dtype=dtype)[0])
