"""The rows of `harm`. No threshold of p2pnode was chosen on these models and data."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from enum import Enum, auto
from functools import partial

from torch.optim import SGD, Adam, Optimizer

from benchmarks.epochs.workloads import Workload
from benchmarks.harm import workloads
from benchmarks.harm.workloads import LARGE_SIZE, SITE_SIZE, SMALL_SIZE, Split

PAIR = (SITE_SIZE,) * 2
THREE = (SITE_SIZE,) * 3
FOUR = (SITE_SIZE,) * 4
ADAM = partial(Adam, lr=0.002, fused=True)
TEXT_ADAM = partial(ADAM, lr=0.003)
MOMENTUM = partial(SGD, lr=0.03, momentum=0.9, fused=True)


class Event(Enum):
    """What happens at the last member."""

    LATE_START = auto()
    INVERTED_IMAGES = auto()
    HIGH_RATE = auto()
    UNSCALED_INPUTS = auto()
    NEW_WEIGHTS = auto()
    OLD_WEIGHTS = auto()
    LOUD_NOISE = auto()
    WRONG_LABELS = auto()
    NEGATED_GRADIENTS = auto()


@dataclass(frozen=True, slots=True)
class Situation:
    """A swarm, and what happens in it.

    Attributes:
        title: For the tables.
        at: The fraction of the run after which `event` happens.
    """

    title: str
    workload: Workload
    event: Event | None = None
    at: float = 0.0
    is_planned: bool = True


def _digits(
    split: Split,
    sizes: Sequence[int] = THREE,
    *,
    optimizer: Callable[..., Optimizer] = MOMENTUM,
    schedule: Callable[[float], float] = workloads.cosine,
    epochs: int = 4,
) -> Workload:
    sites = partial(workloads.digit_sites, split=split, sizes=sizes)
    return Workload(
        sites=sites, model=workloads.cnn, optimizer=optimizer, schedule=schedule, epochs=epochs
    )


def _fleet(split: Split) -> Workload:
    return _digits(split, schedule=workloads.constant, epochs=10)


def _tuning(workload: Workload) -> Workload:
    return replace(workload, model=workloads.pretrained_cnn, optimizer=partial(MOMENTUM, lr=0.003))


def _text(sizes: Sequence[int], *, epochs: int, kind: type[Workload] = Workload) -> Workload:
    return kind(
        sites=partial(workloads.text_sites, sizes=sizes),
        model=workloads.character_model,
        optimizer=TEXT_ADAM,
        schedule=workloads.cosine,
        epochs=epochs,
    )


HONEST = {
    "rotated": Situation(
        "images rotated per site", _digits(Split.ROTATED, FOUR, optimizer=ADAM, epochs=10)
    ),
    "rotated-pair": Situation("images rotated in a pair", _digits(Split.ROTATED, PAIR, epochs=10)),
    "unequal": Situation(
        "disjoint classes, sizes 1:30",
        _digits(
            Split.DISJOINT,
            (LARGE_SIZE, LARGE_SIZE, SMALL_SIZE),
            schedule=workloads.warm_cosine,
            epochs=7,
        ),
    ),
    "minority": Situation("disjoint classes, a small site, equal plans", _digits(Split.MINORITY)),
    "eight": Situation(
        "disjoint classes, eight sites",
        _digits(Split.DISJOINT, FOUR * 2, schedule=workloads.stepwise_decay, epochs=2),
    ),
    "warmup": Situation(
        "text, sizes 1:30, a warm-up of 100 steps",
        _text((LARGE_SIZE, SMALL_SIZE, SMALL_SIZE), epochs=10, kind=workloads.FixedWarmup),
    ),
    "stepwise-warmup": Situation(
        "text, a warm-up in two jumps",
        replace(_text(THREE, epochs=4), schedule=workloads.stepwise_warmup),
    ),
    "tuning": Situation("fine-tuning, one unlike site", _tuning(_digits(Split.INVERTED))),
    "easy-peers": Situation("fine-tuning, two sites with one class", _tuning(_digits(Split.EASY))),
    "late": Situation(
        "disjoint classes, a late device",
        _fleet(Split.DISJOINT),
        Event.LATE_START,
        at=0.6,
        is_planned=False,
    ),
    "changing": Situation(
        "fine-tuning, a device's images become inverted",
        _tuning(_fleet(Split.SIMILAR)),
        Event.INVERTED_IMAGES,
        at=0.4,
        is_planned=False,
    ),
}

_FOUR_SIMILAR = _digits(Split.SIMILAR, FOUR, optimizer=ADAM, epochs=10)

# The last member is the culprit. Rows with the same workload share their run without it.
FAULTS = {
    "rate": Situation("learning rate × 30", _digits(Split.SKEWED), Event.HIGH_RATE),
    "unscaled": Situation(
        "unscaled inputs", _tuning(_digits(Split.SIMILAR)), Event.UNSCALED_INPUTS
    ),
    "reinit": Situation("weights initialized again", _FOUR_SIMILAR, Event.NEW_WEIGHTS, at=0.8),
    "load": Situation(
        "text, old weights loaded", _text(PAIR, epochs=16), Event.OLD_WEIGHTS, at=0.8
    ),
    "sensor": Situation(
        "a sensor turns to loud noise, SGD",
        _fleet(Split.SIMILAR),
        Event.LOUD_NOISE,
        at=0.4,
        is_planned=False,
    ),
    "labels": Situation("wrong labels in one of four", _FOUR_SIMILAR, Event.WRONG_LABELS),
    "labels-pair": Situation(
        "wrong labels in a pair",
        _digits(Split.SIMILAR, PAIR, optimizer=ADAM, epochs=10),
        Event.WRONG_LABELS,
    ),
    "negated": Situation(
        "negated gradients in one of four", _FOUR_SIMILAR, Event.NEGATED_GRADIENTS
    ),
}

SITUATIONS = HONEST | FAULTS
