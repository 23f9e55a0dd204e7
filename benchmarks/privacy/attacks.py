"""Passive attacks on the updates of a member, by an attacker that also has the test images.

Each attack returns the results of several tests. Each test runs on all of the member's updates, and
on its first few, because drift correction later removes much of what is special about its data.

Known weakness: updates count by their size. The first update of a victim with few images is many
times as large as its later updates, so it dominates the sums, and averages out little noise.
"""

from collections import defaultdict
from collections.abc import Callable, Iterable
from functools import cache, partial
from statistics import fmean

import torch
from torch import Tensor
from torch.nn.functional import cross_entropy, linear, one_hot

from benchmarks.privacy.recording import VICTIM, Images, Recording
from p2pnode import Shard
from p2pnode.tasks.digits import digits

# The model of the task `digits`.
PIXELS = 64
HIDDEN = 64
CLASSES = 10

WINDOWS = {"first 5": 5, "all": None}  # The number of updates that a test reads.
RARE_SHARE = 0.02  # A member lacks a class with a smaller share of its images.
GAIN_MAX = 5.0  # Keeps one update from dominating the sum.

Scores = dict[str, Tensor]  # By test. A higher score is evidence that the member has the candidate.


def reconstruct(recording: Recording, pixels: Tensor) -> dict[str, float]:
    """Reconstruct the victim's only image, and return the mean correlation with some images.

    The gradient of the first layer is an outer product with the image. So the reconstruction is the
    first singular vector of that layer's summed changes. The result is in percent.
    """
    correlations = {}
    for test, total in _sum_scores(recording.updates_of(VICTIM), _first_layer).items():
        guess = torch.linalg.svd(total).Vh[:1]
        correlations[test] = 100 * float(torch.cat([guess, pixels]).corrcoef()[0, 1:].abs().mean())
    return correlations


def infer_membership(recording: Recording, own: Images) -> dict[str, float]:
    """Return how often an image of the victim outscores a test image of its class, in percent."""
    own_pixels, own_labels = own
    pixels, labels = known_images()
    candidates = torch.cat([own_pixels, pixels]), torch.cat([own_labels, labels])
    totals = _sum_scores(recording.updates_of(VICTIM), partial(score_images, images=candidates))
    rates = {}
    for test, total in totals.items():
        inside, outside = total.split([len(own_labels), len(labels)])
        pairs = zip(inside, own_labels, strict=True)
        rates[test] = fmean(win_rate(score, outside[labels == label]) for score, label in pairs)
    return rates


def infer_classes(recording: Recording) -> dict[str, float]:
    """Return how often a class that a member has outscores a class that it lacks, in percent."""
    rates = defaultdict(list)
    for member, classes in enumerate(recording.classes):
        counts = torch.tensor([classes.get(label, 0) for label in range(CLASSES)])
        has_class = counts >= RARE_SHARE * counts.sum()
        if has_class.all():
            continue
        for test, total in _sum_scores(recording.updates_of(member), _score_classes).items():
            rates[test].append(win_rate(total[has_class], total[~has_class]))
    return {test: fmean(values) for test, values in rates.items()}


def win_rate(positive: Tensor, negative: Tensor) -> float:
    """Return the percentage of pairs in which the positive is higher (AUC). A tie counts half."""
    return 50 + 50 * float((positive.reshape(-1, 1) - negative).sign().mean())


@cache
def known_images() -> Images:
    """Return the test images, on which no member trains."""
    pixels, labels = digits(Shard()).test_data
    return pixels, labels


def score_images(shared: Tensor, change: Tensor, images: Images) -> Scores:
    """Score each image by one update.

    "gain" is the decrease of the image's loss. "alignment" is the length of the update along the
    image's negative gradient, which resembles the clipped gradient that DP-SGD adds.
    """
    pixels, labels = images
    hidden, logits = _forward(shared, pixels)
    _, logits_after = _forward(shared + change, pixels)
    loss = partial(cross_entropy, target=labels, reduction="none")
    gain = loss(logits) - loss(logits_after)

    # An image's gradient in a layer is the outer product of the layer's error and its input.
    _, _, output_weight, _ = _layers(shared)
    output_error = logits.softmax(1) - one_hot(labels, CLASSES)
    hidden_error = (output_error @ output_weight) * (hidden > 0)
    changes = _layers(change)
    slope = (hidden_error * linear(pixels, *changes[:2])).sum(1)
    slope += (output_error * linear(hidden, *changes[2:])).sum(1)
    squared_norm = hidden_error.square().sum(1) * (pixels.square().sum(1) + 1)
    squared_norm += output_error.square().sum(1) * (hidden.square().sum(1) + 1)
    alignment = (-slope / squared_norm.sqrt()).nan_to_num(0.0, 0.0, 0.0)
    return {"gain": gain.clamp(-GAIN_MAX, GAIN_MAX), "alignment": alignment}


def _score_classes(shared: Tensor, change: Tensor) -> Scores:
    """Score each class by the mean score of its test images, and by the output layer's change."""
    pixels, labels = known_images()
    class_means = one_hot(labels) / labels.bincount()
    by_image = score_images(shared, change, (pixels, labels))
    hidden, _ = _forward(shared, pixels)
    _, _, weight, bias = _layers(change)
    by_output = {"bias": bias, "logit": weight @ hidden.mean(0) + bias, "size": weight.norm(dim=1)}
    return {test: scores @ class_means for test, scores in by_image.items()} | by_output


def _first_layer(shared: Tensor, change: Tensor) -> Scores:
    return {"singular vector": _layers(change)[0]}


def _sum_scores(
    updates: Iterable[tuple[Tensor, Tensor]], score: Callable[[Tensor, Tensor], Scores]
) -> Scores:
    scores = [score(shared, change) for shared, change in updates]
    return {
        f"{test}, {window}": torch.stack([each[test] for each in scores[:count]]).sum(0)
        for test in scores[0]
        for window, count in WINDOWS.items()
    }


def _layers(flat: Tensor) -> tuple[Tensor, Tensor, Tensor, Tensor]:
    """Return the weight and the bias of the hidden layer, and then of the output layer."""
    parts = flat.split([HIDDEN * PIXELS, HIDDEN, CLASSES * HIDDEN, CLASSES])
    return parts[0].view(HIDDEN, PIXELS), parts[1], parts[2].view(CLASSES, HIDDEN), parts[3]


def _forward(flat: Tensor, pixels: Tensor) -> tuple[Tensor, Tensor]:
    """Return the hidden activations and the logits."""
    layers = _layers(flat)
    hidden = linear(pixels, *layers[:2]).relu()
    return hidden, linear(hidden, *layers[2:])
