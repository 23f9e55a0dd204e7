"""Ten classes of clustered points, dealt unequally to members of unequal speed."""

import random
from dataclasses import dataclass
from functools import cache, partial

import torch
from torch import Tensor, nn
from torch.optim import SGD, Adam

from p2pnode.tasks.task import Task
from tests.campaign.members.plan import RUN_S, Data, Workload

CLASSES = 10
CLUSTERS = 3  # Per class.
FEATURES = 24
NOISE = 1.2  # Pooled training reaches about 90%.
SAMPLES = 500  # Of the smallest member.
SIZES = (1, 2, 4)
SLOWNESS = (1.0, 1.5, 3.0)
LONGEST_PLAN = 600
VALIDATION_SAMPLES = 256
TEST_SAMPLES = 4000  # The standard error of an accuracy is then half a point.
FOREIGN_WEIGHT = 0.02  # How frequent a class is at a member that does not own it.
ODD_CLASSES = 2
STREAM_CLASSES = 3

Pairs = tuple[Tensor, Tensor]


@dataclass(frozen=True, slots=True, kw_only=True)
class Site:
    """One member's data and machine.

    Attributes:
        class_weights: They add up to 1.
        plan: Its number of steps in a planned run: the same number of epochs for all.
    """

    class_weights: tuple[float, ...]
    samples: int
    plan: int
    step_s: float


@cache
def sites_of(workload: Workload) -> list[Site]:
    """Return the members, followed by a device with a few classes, which only some plans start."""
    rng = random.Random(workload.seed)
    sizes = [rng.choice(SIZES) for _ in range(workload.size)]
    slowness = [rng.choice(SLOWNESS) for _ in range(workload.size)]
    if workload.has_sensor:
        slowness[0] = min(SLOWNESS)
    plans = [LONGEST_PLAN * size // max(sizes) for size in sizes]
    unit_s = RUN_S / max(plan * each for plan, each in zip(plans, slowness, strict=True))
    sites = [
        Site(
            class_weights=_normalized(_class_weights(workload, number)),
            samples=SAMPLES * sizes[number],
            plan=plans[number],
            step_s=unit_s * slowness[number],
        )
        for number in range(workload.size)
    ]
    few = _normalized([float(label < STREAM_CLASSES) for label in range(CLASSES)])
    return [*sites, Site(class_weights=few, samples=SAMPLES, plan=0, step_s=unit_s)]


def _class_weights(workload: Workload, number: int) -> list[float]:
    def owns(label: int) -> bool:
        match workload.data:
            case Data.SIMILAR:
                return True
            case Data.SKEWED:
                return label % workload.size == number
            case Data.ODD:
                return (label < ODD_CLASSES) == (number == 1)

    return [1.0 if owns(label) else FOREIGN_WEIGHT for label in range(CLASSES)]


def _normalized(weights: list[float]) -> tuple[float, ...]:
    return tuple(weight / sum(weights) for weight in weights)


def draw_samples(class_weights: Tensor, count: int, *, seed: int) -> Pairs:
    centers = torch.randn(CLASSES, CLUSTERS, FEATURES, generator=torch.Generator().manual_seed(0))
    generator = torch.Generator().manual_seed(1 + seed)
    labels = torch.multinomial(class_weights, count, replacement=True, generator=generator)
    clusters = torch.randint(CLUSTERS, (count,), generator=generator)
    noise = NOISE * torch.randn(count, FEATURES, generator=generator)
    return centers[labels, clusters] + noise, labels


def make_task(workload: Workload, number: int) -> Task:
    """Return a member's task. Its validation data is like its training data."""
    site = sites_of(workload)[number]
    count = VALIDATION_SAMPLES + site.samples
    seed = 10 * workload.seed + number + 1
    inputs, labels = draw_samples(torch.tensor(site.class_weights), count, seed=seed)
    return Task(
        model=nn.Sequential(nn.Linear(FEATURES, 64), nn.ReLU(), nn.Linear(64, CLASSES)),
        train_data=(inputs[VALIDATION_SAMPLES:], labels[VALIDATION_SAMPLES:]),
        test_data=(inputs[:VALIDATION_SAMPLES], labels[:VALIDATION_SAMPLES]),
        loss=nn.CrossEntropyLoss(),
        optimizer=partial(SGD, lr=0.05) if workload.has_sensor else partial(Adam, lr=0.003),
        batch_size=32,
        eval_batch_size=TEST_SAMPLES,
    )


@cache
def held_out(workload: Workload, members: tuple[int, ...]) -> Pairs:
    """Return held-out data like that of these members together."""
    sites = [sites_of(workload)[number] for number in members]
    weights = torch.stack([site.samples * torch.tensor(site.class_weights) for site in sites])
    return draw_samples(weights.sum(0), TEST_SAMPLES, seed=0)
