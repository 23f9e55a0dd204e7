"""Are honest members with unusual data left alone, and what does one member's mistake cost?

No threshold of p2pnode was chosen on these models, data and seeds.
"""

import copy
import math
from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from functools import cache, partial

import torch
from torch import nn
from torch.optim import SGD, Adam

from benchmarks.common.data import CLASSES, Pairs
from benchmarks.workloads import baselines, models, recipe, sites
from benchmarks.workloads.member import Member, Start
from benchmarks.workloads.recipe import Recipe
from benchmarks.workloads.sites import Sites, Split
from benchmarks.workloads.study import Story, Study, calm, one_site
from benchmarks.workloads.workload import Workload

SITE_SIZE = 1600  # 50 steps per epoch.
SMALL_SIZE = 96
LARGE_SIZE = 30 * SMALL_SIZE
PAIR = (SITE_SIZE,) * 2
THREE = (SITE_SIZE,) * 3
FOUR = (SITE_SIZE,) * 4
PRETRAINING_SIZE = 3200
LATE_AT = 0.6

RATE_FACTOR = 30
NOISE_DEVIATION = 30.0
RAW_MEAN = 70.0
RAW_DEVIATION = 80.0
REFUSAL_PATIENCE_S = 5.0
NO_STRIDE_RULE = {"p2pnode.protocols.sparse.stride.STRIDE_FACTOR": math.inf}


def _digits(split: Split, sizes: Sequence[int] = THREE) -> Callable[[int], Sites]:
    return partial(sites.drawn, split=split, sizes=sizes)


def _skewed_with_honest_classes(seed: int) -> Sites:
    """The test data lack the classes of the culprit."""
    skewed = sites.drawn(seed, split=Split.SKEWED, sizes=THREE)
    images, labels = skewed.test
    is_tested = labels % len(THREE) != len(THREE) - 1
    return replace(skewed, test=(images[is_tested], labels[is_tested]))


def _pretrained_cnn() -> nn.Module:
    """Return a model that has learned ordinary digits. It is the same for all seeds."""
    return copy.deepcopy(_pretrain())


@cache
def _pretrain() -> nn.Module:
    pretraining = Recipe(model=models.small_cnn, optimizer=partial(Adam, lr=0.003), epochs=3)
    data = sites.drawn(seed=0, split=Split.SIMILAR, sizes=[PRETRAINING_SIZE])
    with torch.random.fork_rng(devices=[]):
        return baselines.pooled(pretraining, data, seed=0)


MOMENTUM = Recipe(
    model=models.small_cnn,
    optimizer=partial(SGD, lr=0.03, momentum=0.9, fused=True),
    schedule=recipe.cosine,
    epochs=4,
)
ADAM = replace(MOMENTUM, optimizer=partial(Adam, lr=0.002, fused=True), epochs=10)
TUNING = replace(MOMENTUM, model=_pretrained_cnn, optimizer=partial(MOMENTUM.optimizer, lr=0.003))
TEXT = replace(MOMENTUM, model=models.character_model, optimizer=partial(ADAM.optimizer, lr=0.003))
STEADY = replace(MOMENTUM, schedule=recipe.constant, epochs=10)


# What happens at the last site


def _inverted(data: Pairs) -> Pairs:
    images, labels = data
    return -images, labels


def _unscaled(data: Pairs) -> Pairs:
    images, labels = data
    return RAW_MEAN + RAW_DEVIATION * images, labels


def _loud_noise(data: Pairs) -> Pairs:
    images, labels = data
    return NOISE_DEVIATION * torch.randn_like(images), labels


def _wrong_labels(data: Pairs) -> Pairs:
    images, labels = data
    return images, (labels + 1) % CLASSES


def _data_become(change: Callable[[Pairs], Pairs], *, at: float = 0.0) -> Story:
    def event(model: nn.Module, member: Member) -> None:
        for old, new in zip(member.training, change(member.training), strict=True):
            old.copy_(new)

    return one_site(Start(event=event, event_at=at))


def _optimizer_gets(**arguments: object) -> Story:
    def change(usual: Recipe) -> Recipe:
        return replace(usual, optimizer=partial(usual.optimizer, **arguments))

    return one_site(Start(change_recipe=change))


def _initialize_again(model: nn.Module, member: Member) -> None:
    model.load_state_dict(member.recipe.model().state_dict())


def _load_initial_weights(model: nn.Module, member: Member) -> None:
    model.load_state_dict(member.initial_weights)


async def _arrives_late(study: Study) -> None:
    await study.start(study.sites[:-1])
    await study.reaches(0, LATE_AT)
    await study.start(study.sites[-1:], Start(stop_at=1 - LATE_AT))


_workload = partial(Workload, slowness=[1.0], seeds=(21, 22, 23))
_devices = partial(_workload, script="open_ended", step_s=0.02)

HONEST = {
    "rotated": _workload(
        title="images rotated per site", recipe=ADAM, sites=_digits(Split.ROTATED, FOUR)
    ),
    "rotated-pair": _workload(
        title="images rotated in a pair",
        recipe=replace(MOMENTUM, epochs=10),
        sites=_digits(Split.ROTATED, PAIR),
    ),
    "unequal": _workload(
        title="disjoint classes, sizes 1:30",
        recipe=replace(MOMENTUM, schedule=recipe.warm_cosine, epochs=7),
        sites=_digits(Split.DISJOINT, (LARGE_SIZE, LARGE_SIZE, SMALL_SIZE)),
    ),
    "minority": _workload(
        title="disjoint classes, a small site, equal plans",
        recipe=MOMENTUM,
        sites=_digits(Split.MINORITY),
    ),
    "eight": _workload(
        title="disjoint classes, eight sites",
        recipe=replace(MOMENTUM, schedule=recipe.stepwise, epochs=2),
        sites=_digits(Split.DISJOINT, FOUR * 2),
        minutes=1.5,
    ),
    "warmup": _workload(
        title="text, sizes 1:30, a warm-up of 100 steps",
        recipe=replace(TEXT, schedule=recipe.constant, warmup_steps=100, epochs=10),
        sites=partial(sites.characters, sizes=(LARGE_SIZE, SMALL_SIZE, SMALL_SIZE)),
    ),
    "stepwise-warmup": _workload(
        title="text, a warm-up in two jumps",
        recipe=replace(TEXT, schedule=recipe.stepwise_warmup),
        sites=partial(sites.characters, sizes=THREE),
    ),
    "tuning": _workload(
        title="fine-tuning, one site with inverted images",
        recipe=TUNING,
        sites=_digits(Split.INVERTED),
    ),
    "easy-peers": _workload(
        title="fine-tuning, two sites with one class", recipe=TUNING, sites=_digits(Split.EASY)
    ),
    "late": _devices(
        title="open-ended; a device with classes of its own arrives at 60%",
        recipe=STEADY,
        sites=_digits(Split.DISJOINT),
        story=_arrives_late,
        spare_members=1,
    ),
    "changing": _devices(
        title="open-ended; a device's images become inverted at 40%",
        recipe=replace(TUNING, schedule=recipe.constant, epochs=10),
        sites=_digits(Split.SIMILAR),
        story=_data_become(_inverted, at=0.4),
        change=_inverted,
    ),
}

_mistake = partial(_workload, has_culprit=True, recipe=ADAM, sites=_digits(Split.SIMILAR, FOUR))
_refused = partial(_mistake, spare_members=1, patience_s=REFUSAL_PATIENCE_S)

CAUGHT = {
    "rate": _refused(
        title=f"learning rate × {RATE_FACTOR}",
        recipe=MOMENTUM,
        sites=_skewed_with_honest_classes,
        story=_optimizer_gets(lr=RATE_FACTOR * MOMENTUM.optimizer.keywords["lr"]),
    ),
    "unscaled": _refused(
        title="unscaled inputs",
        recipe=TUNING,
        sites=_digits(Split.SIMILAR),
        story=_data_become(_unscaled),
    ),
    "load": _mistake(
        title="text in a pair; one loads the initial weights at 80%",
        recipe=replace(TEXT, epochs=16),
        sites=partial(sites.characters, sizes=PAIR),
        story=one_site(Start(event=_load_initial_weights, event_at=0.8)),
    ),
    "sensor": _devices(
        title="open-ended; a sensor turns to loud noise at 40%",
        recipe=STEADY,
        sites=_digits(Split.SIMILAR),
        story=_data_become(_loud_noise, at=0.4),
        has_culprit=True,
    ),
    "reinit": _mistake(
        title="one of four initializes its weights again at 80%",
        story=one_site(Start(event=_initialize_again, event_at=0.8)),
    ),
}
UNCAUGHT = {
    "labels": _mistake(title="wrong labels in one of four", story=_data_become(_wrong_labels)),
    "labels-pair": _mistake(
        title="wrong labels in a pair",
        sites=_digits(Split.SIMILAR, PAIR),
        story=_data_become(_wrong_labels),
    ),
    "negated": _mistake(
        title="negated gradients in one of four; no site checks its own rounds",
        story=_optimizer_gets(maximize=True),
        patches=NO_STRIDE_RULE,  # An attacker would not check itself.
    ),
}


def _without_rules(workload: Workload) -> Workload:
    return replace(
        workload,
        title="the same, without both rules",
        spare_members=0,
        config={"sparse.check_setup": False},
        patches=NO_STRIDE_RULE,
        seeds=workload.seeds[:1],
    )


def _without_culprit(workload: Workload) -> Workload:
    return replace(
        workload,
        title="the other sites, without the culprit",
        sites=lambda seed: workload.sites(seed).only(workload.honest),
        story=calm,
        spare_members=0,
        has_culprit=False,
    )


def _mistakes() -> Iterator[tuple[str, Workload]]:
    """A pair's control is the best alone, and all rows with four sites share that of `labels`."""
    for name, workload in (CAUGHT | UNCAUGHT).items():
        yield name, workload
        if name in CAUGHT:
            yield f"{name}-no-rules", _without_rules(workload)
        if name in ("rate", "unscaled", "sensor", "labels"):
            yield f"{name}-control", _without_culprit(workload)


MISTAKES = dict(_mistakes())
