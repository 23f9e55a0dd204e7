"""Measures privacy attacks on the digits task, and defenses against class inference.

Run from the repository's root:

    python -m benchmarks privacy_attacks attack=classes,images,canaries epsilon=0,8

Arguments are as for privacy.py, with the fields of `Attack`. Results are added to
privacy_attacks.jsonl. For classes and images the attacker has what each member has: all entries,
the shared model, and images of its own (the test set).
"""

from __future__ import annotations

import copy
import math
from collections import defaultdict
from collections.abc import Iterator
from dataclasses import dataclass, replace

import dp_accounting
import numpy as np
import torch
from scipy.stats import beta
from torch import Tensor, nn
from torch.nn.functional import cross_entropy, nll_loss, one_hot
from torch.nn.utils import parameters_to_vector, vector_to_parameters

from benchmarks import RESULTS
from benchmarks.learning.privacy import Run, Swarm, main
from p2pnode.protocols.sparse.model import UNIT
from p2pnode.tasks.balanced import BalancedCrossEntropy
from p2pnode.tasks.task import Task

# a member lacks a class with a smaller share than RARE
DELTA = 1e-5
RARE = 0.02
# of the model of digits; images have HIDDEN pixels too
HIDDEN = 64
CLASSES = 10
THRESHOLDS = np.arange(1.0, 6.5, 0.5)  # of the audit, in standard deviations of the noise


@dataclass(frozen=True)
class Attack(Run):
    """Settings of an attack.

    Attributes:
        attack: A key of `ATTACKS`.
        images: The number of the victim's images.
        loss: "balanced" or "plain".
        sampling: "balanced" or "plain".
        rounds: If set, dense updates are averaged this many times.
        node_epsilon: If set, each dense update is clipped to `clip`, and noise is added.
        side: The square root of the number of canaries.
        one_by_one: Computes per-sample gradients without Opacus.
        noise: Scales the noise, to plant a fault that the audit must find.
    """

    attack: str = "classes"
    members: int = 6
    images: int = 1
    loss: str = "balanced"
    sampling: str = "plain"
    rounds: int = 0
    node_epsilon: float = 0.0
    clip: float = 1.0
    side: int = 256
    one_by_one: int = 0
    noise: float = 1.0


def by_entries(run: Attack, tasks: list[Task]) -> Iterator[tuple[Tensor, Tensor]]:
    """Yield each round's shared parameters, and the change that each member's entry encodes."""
    swarm = Swarm([run.local_steps(task, index) for index, task in enumerate(tasks)])
    seen = swarm.sums[0]
    for entries in swarm.rounds(run.steps):
        changes = torch.zeros(len(tasks), seen.code.parameters)
        for change, entry in zip(changes, entries, strict=True):
            places, values = map(torch.from_numpy, seen.code.integers(entry.codes, entry.first))
            change.index_add_(0, places, values * UNIT)
        yield seen.unfiltered_parameters(), changes


def by_averages(run: Attack, tasks: list[Task]) -> Iterator[tuple[Tensor, Tensor]]:
    """Yield as `by_entries`, for whole updates that are averaged exactly.

    The budget compares a node with an empty node.
    """
    trainers = [run.local_steps(task, index) for index, task in enumerate(tasks)]
    common = flat(tasks[0].model)
    for _ in range(run.rounds):
        for local in trainers:
            vector_to_parameters(common.clone(), local.model.parameters())
            local.learn(run.steps // run.rounds, local.steps)
        changes = torch.stack([flat(local.model) - common for local in trainers])
        if run.node_epsilon:
            deviation = (
                dp_accounting.get_sigma_gaussian(run.node_epsilon, DELTA)
                * math.sqrt(run.rounds)
                * run.clip
            )
            changes = changes.renorm(2, 0, run.clip) + torch.from_numpy(
                np.random.default_rng().normal(0, deviation, changes.shape)
            )
        common = common + changes.float().mean(0)
        yield common, changes.float()


def flat(model: nn.Module) -> Tensor:
    """Return a copy of the parameters as one vector."""
    return parameters_to_vector(model.parameters()).detach()


def losses(model: nn.Module, parameters: Tensor, inputs: Tensor, labels: Tensor) -> Tensor:
    """Put `parameters` into the model, and return the loss of each sample."""
    vector_to_parameters(parameters, model.parameters())
    return cross_entropy(model(inputs), labels, reduction="none")


def auc(positive: Tensor, negative: Tensor) -> float:
    """Return the probability that a positive outscores a negative, or NaN without a pair."""
    return float((positive[:, None] - negative).sign().mean()) / 2 + 0.5


def hiding(run: Attack, task: Task) -> Task:
    """Return the task with the run's sampling and loss.

    Balanced sampling repeats samples until all classes have the same size.
    """
    inputs, labels = task.train_data
    if run.sampling == "balanced":
        most = int(labels.bincount().max())
        at = np.concatenate(
            [np.resize(np.flatnonzero(labels == label), most) for label in labels.unique()]
        )
        inputs = inputs[at]
        labels = labels[at]
    loss = BalancedCrossEntropy(labels) if run.loss == "balanced" else cross_entropy
    return replace(task, train_data=(inputs, labels), loss=loss)


def class_scores(
    model: nn.Module, common: Tensor, changes: Tensor, inputs: Tensor, labels: Tensor
) -> dict[str, Tensor]:
    """Return each attack's scores (members, classes) for one round.

    gain: the fall of the loss of that class. gradient: its linear part, which noise disturbs less.
    bias, logit, size: the change of the output layer's bias, of its mean output, and the norm of
    the change of its weights.
    """
    means = one_hot(labels) / labels.bincount()
    after = (
        torch.stack([losses(model, common + change, inputs, labels).detach() for change in changes])
        @ means
    )
    before = losses(model, common, inputs, labels) @ means
    gradients = [
        parameters_to_vector(torch.autograd.grad(loss, [*model.parameters()], retain_graph=True))
        for loss in before
    ]
    rows = changes[:, -CLASSES * (HIDDEN + 1) : -CLASSES].view(-1, CLASSES, HIDDEN)
    bias = changes[:, -CLASSES:]
    return {
        "gain": (before.detach() - after).clamp(-5, 5),
        "gradient": -changes @ nn.functional.normalize(torch.stack(gradients)).T,
        "bias": bias,
        "logit": rows @ model[:-1](inputs).mean(0).detach() + bias,
        "size": rows.norm(dim=2),
    }


def classes(run: Attack) -> dict[str, float]:
    """Return the accuracy, and each attack's AUC for inferring a member's classes.

    The AUC is measured after the first update and after all updates.
    """
    tasks = run.tasks()
    found = {}
    totals = defaultdict(float)
    shares = [
        task.train_data[1].bincount(minlength=CLASSES) / len(task.train_data[1]) for task in tasks
    ]
    model = copy.deepcopy(tasks[0].model)
    (inputs, labels) = tasks[0].test_data
    common = flat(model)
    for after, changes in (by_averages if run.rounds else by_entries)(
        run, [hiding(run, task) for task in tasks]
    ):
        for name, scores in class_scores(model, common, changes, inputs, labels).items():
            totals[name] += scores
            each = [
                auc(own[share >= RARE], own[share < RARE])
                for own, share in zip(totals[name], shares, strict=True)
            ]
            found[name] = float(np.nanmean(each))
            found.setdefault(f"{name}_first", found[name])
        common = after
    vector_to_parameters(common, model.parameters())
    return {"accuracy": float((model(inputs).argmax(1) == labels).float().mean()), **found}


def images(run: Attack) -> dict[str, float]:
    """Return the correlation of a reconstructed image with the victim's nearest image.

    It is measured after five entries and after all entries.

    The image is the first singular vector of the summed changes of the first layer. `others`: for
    as many test images. `membership`: the AUC of the fall of the loss, for the victim's images
    against test images of the same class.
    """
    tasks = run.tasks()
    rng = np.random.default_rng(run.seed)
    found = {}
    total = torch.zeros(HIDDEN * HIDDEN)
    chosen = rng.choice(len(tasks[0].train_data[1]), run.images, replace=False)
    own, labels = (part[chosen] for part in tasks[0].train_data)
    tasks[0] = replace(tasks[0], train_data=(own, labels), loss=BalancedCrossEntropy(labels))
    model = copy.deepcopy(tasks[0].model)
    inputs, targets = map(torch.cat, zip(tasks[0].train_data, tasks[0].test_data, strict=True))
    common = flat(model)
    gain = torch.zeros(len(targets))
    count = run.images
    for entries, (after, changes) in enumerate(by_entries(run, tasks), 1):
        gain += (
            (
                losses(model, common, inputs, targets)
                - losses(model, common + changes[0], inputs, targets)
            )
            .detach()
            .clamp(-5, 5)
        )
        common = after
        total = total + changes[0, : len(total)]
        near = (
            torch.cat([torch.linalg.svd(total.view(HIDDEN, HIDDEN)).Vh[:1], inputs])
            .corrcoef()[0, 1:]
            .abs()
            .numpy()
        )
        found["own"] = near[:count].max()
        found["others"] = rng.choice(near[count:], (1000, count)).max(1).mean()
        if entries == 5:
            found["own_five"], found["others_five"] = found["own"], found["others"]
    found["membership"] = np.mean(
        [auc(gain[[at]], gain[count:][targets[count:] == labels[at]]) for at in range(count)]
    )
    return {name: float(value) for name, value in found.items()}


def canaries(run: Attack) -> dict[str, float]:
    """Return a lower bound on epsilon (95% confidence), and an estimate for Gaussian weights.

    Each canary alone moves one weight, with a gradient of 100 times `clip`. A random half is
    trained on, and the attacker reads the weights. So each canary is an independent trial. Sources:
    Steinke et al. 2023, arXiv 2305.08846; Nasr et al. 2023, arXiv 2302.07956.
    """
    is_in = torch.from_numpy(np.random.default_rng(run.seed).random((run.side, run.side)) < 0.5)
    rows, columns = is_in.nonzero().T
    model = nn.Linear(run.side, run.side, bias=False)
    data = (100.0 * one_hot(columns, run.side), rows)
    nn.init.zeros_(model.weight)
    task = Task(
        model=model,
        train_data=data,
        test_data=data,
        loss=nll_loss,
        optimizer=lambda all: torch.optim.SGD(all, 1.0),
    )
    local = run.local_steps(task, 0)
    assert local.in_batches
    step = local._noisy_step
    local.in_batches = not run.one_by_one
    local._noisy_step = lambda rate, noise: step(rate, noise * run.noise)
    local.learn(run.steps, 0)
    scores = model.weight.detach() / model.weight.detach()[~is_in].std()
    inside = scores[is_in].numpy()
    outside = scores[~is_in].numpy()
    risk = 0.05 / (2 * len(THRESHOLDS))
    hits, false = ((each[:, None] > THRESHOLDS).sum(0) for each in (inside, outside))
    least = np.nan_to_num(beta.ppf(risk, hits, len(inside) - hits + 1))  # Clopper-Pearson
    most = beta.ppf(1 - risk, false + 1, len(outside) - false)
    return {
        "claimed": local.spent().epsilon,
        "bound": math.log(max(1.0, *(least - DELTA) / most)),
        "estimate": float(
            dp_accounting.get_epsilon_gaussian(
                1 / abs(float(inside.mean() - outside.mean())), DELTA
            )
        ),
    }


ATTACKS = {"classes": classes, "images": images, "canaries": canaries}

if __name__ == "__main__":
    main(Attack(), lambda run: ATTACKS[run.attack](run), RESULTS / "privacy_attacks.jsonl")
