"""Lets the leader of a refit guess which of two images a member has.

The leader knows the model, has images of its own, and sees all of the member's answers. It
whitens with its own features, and picks the image whose deviation from its class agrees better with
the member's class mean, or lies more in the span of the member's sums. The better test counts.
"""

import numpy as np
import torch
from torch import nn

from benchmarks.common.records import Record
from benchmarks.refit import offline
from p2pnode import Shard
from p2pnode.learning.refit.records import Part
from p2pnode.learning.refit.totals import Totals
from p2pnode.protocols.refit.sums import Floats
from p2pnode.tasks.digits import digits

SIZES = (16, 64, 256)  # The member's images.
CLASS_IMAGES = 32  # It has this many of each class, but at least two classes.
TRIALS = 200
LEADER_IMAGES = 700
TRAINING_STEPS = 30
FLOOR = 0.02  # Of the mean variance.


def measure(seed: int) -> Record:
    """Return the percentage of right guesses for each of `SIZES`. Chance is 50."""
    torch.manual_seed(seed)
    task = digits(Shard(0, 1, 0))
    images, labels = task.train_data
    order = torch.randperm(len(labels))
    known, unknown = order[:LEADER_IMAGES], order[LEADER_IMAGES:]
    optimizer = torch.optim.SGD(task.model.parameters(), lr=0.1, momentum=0.5)
    for _ in range(TRAINING_STEPS):
        optimizer.zero_grad()
        nn.functional.cross_entropy(task.model(images[known]), labels[known]).backward()
        optimizer.step()
    leader = offline.make_records(task.model, (images[known], labels[known]))
    features, _ = offline.observe(task.model, images)

    def play(size: int) -> list[bool]:
        classes = torch.randperm(10)[: max(2, size // CLASS_IMAGES)]
        pool = unknown[torch.isin(labels[unknown], classes)]
        pool = pool[torch.randperm(len(pool))]
        own = pool[:size]
        absent = pool[size:][labels[pool[size:]] == labels[own[0]]][0]
        member = offline.make_records(task.model, (images[own], labels[own]))
        answers: list[Totals] = []
        if len(member.fitted.labels):
            offline.solve([leader, member], lambda both: answers.append(both[1]))
        return _guess(leader.fitted, answers, features[[own[0], absent]], int(labels[absent]))

    rates = {size: np.mean([play(size) for _ in range(TRIALS)], axis=0) for size in SIZES}
    return {str(size): 100 * float(rate.max()) for size, rate in rates.items()}


def _guess(own: Part, answers: list[Totals], candidates: Floats, label: int) -> list[bool]:
    """Return whether each test prefers the first candidate."""
    if not (answers and answers[0].weights[label]):
        return [bool(torch.rand(()) < 0.5)] * 2
    means = np.stack([own.features[own.labels == each].mean(0) for each in np.unique(own.labels)])
    variances, axes = np.linalg.eigh(np.cov((own.features - means[own.labels]).T))
    whitening = axes / np.sqrt(variances + FLOOR * variances.mean())
    deviations = (candidates - means[label]) @ whitening
    stated_mean = answers[0].class_sums[:, label] / answers[0].weights[label]
    by_mean = deviations @ ((stated_mean - means[label]) @ whitening)

    columns = np.hstack([answers[0].class_sums, *(answer.gradient[:-1] for answer in answers)])
    whitened = whitening.T @ columns[:, columns.any(0)]
    whitened /= np.linalg.norm(whitened, axis=0)
    directions = deviations / np.linalg.norm(deviations, axis=1, keepdims=True)
    by_span = np.square(directions @ whitened).sum(1)
    return [bool(first > second) for first, second in (by_mean, by_span)]
