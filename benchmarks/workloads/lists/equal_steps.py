"""Non-IID sites that take equally many steps, with and without `share_gradients`.

A row is named after its workload and its form, such as `clip-divided-shared`. All forms of all
workloads can be measured, but a release has only some. No constant of p2pnode was chosen on these
seeds.
"""

from dataclasses import replace
from functools import partial

from torch.optim import SGD, AdamW

from benchmarks.workloads import models, recipe, sites
from benchmarks.workloads.lists import epochs, harm, short
from benchmarks.workloads.member import Start
from benchmarks.workloads.recipe import Batches, Recipe
from benchmarks.workloads.sites import Split
from benchmarks.workloads.study import restart
from benchmarks.workloads.workload import (
    RESNET18_GRADIENT_BYTES,
    RESNET18_PARAMETERS,
    Links,
    Workload,
)
from p2pnode.tasks.images import lenet

SEEDS = (31, 32, 33)
RELEASED = "three-epochs"  # More would not fit into a release.
RATE_FACTOR = 3

_minilm = epochs.WORKLOADS["minilm"]
_unequal = harm.HONEST["unequal"]
_optimizer = _unequal.recipe.optimizer

SHORT = {
    "three-epochs": short.WORKLOADS["three-epochs"],
    "unequal": _unequal,
    "disjoint": epochs.WORKLOADS["disjoint"],
    "clip": short.WORKLOADS["clip"],
    "eight": harm.HONEST["eight"],
}
OTHERS = {
    "resnet": epochs.WORKLOADS["resnet"],
    "pretrained": epochs.WORKLOADS["pretrained"],
    "resnet-disjoint": Workload(
        title="a ResNet with BatchNorm, disjoint classes, SGD",
        recipe=epochs.RESNET,
        sites=partial(sites.by_class, members=3),
    ),
    "lora": replace(
        _minilm,
        title="a LoRA adapter of `minilm`",
        recipe=replace(
            _minilm.recipe,
            model=models.review_adapter,
            optimizer=partial(_minilm.recipe.optimizer, lr=2e-3),
        ),
    ),
    "restart": replace(
        SHORT["three-epochs"],
        title="`three-epochs`, but the largest site is killed at 40%, and loses its optimizer",
        story=restart(at=0.4, down_s=10, start=Start(resume_at="run")),
    ),
    "high-rate": replace(
        _unequal,
        title=f"`unequal` at {RATE_FACTOR} times the rate",
        recipe=replace(
            _unequal.recipe,
            optimizer=partial(_optimizer, lr=RATE_FACTOR * _optimizer.keywords["lr"]),
        ),
    ),
    "long": Workload(
        title="30 epochs, label skew, sizes 1:4:16",
        recipe=replace(
            epochs.MLP,
            optimizer=partial(AdamW, lr=3e-3, fused=True),
            schedule=recipe.warm_cosine,
            epochs=30,
        ),
        sites=partial(
            sites.drawn, source=sites.clothes, split=Split.SKEWED, sizes=(160, 640, 2560)
        ),
    ),
}


FORMS = {
    "own": (Batches.OWN, False),
    "repeated": (Batches.REPEATED, False),
    "divided": (Batches.DIVIDED, False),
    "repeated-shared": (Batches.REPEATED, True),
    "divided-shared": (Batches.DIVIDED, True),
}
# The minutes of the forms that a release measures, relative to those of their workload.
RELEASED_FORMS = {"own": 1, "repeated": 1, "divided": 2, "repeated-shared": 1, "divided-shared": 3}


def _in_form(name: str, workload: Workload, form: str) -> Workload:
    batches, shares_gradients = FORMS[form]
    return replace(
        workload,
        batches=batches,
        shares_gradients=shares_gradients,
        seeds=SEEDS if name == RELEASED and form in RELEASED_FORMS else [],
        minutes=workload.minutes * RELEASED_FORMS.get(form, 1),
    )


def _niid_bench(classes: int) -> Workload:
    return Workload(
        title=f"NIID-Bench's LeNet, ten sites with {classes} of the ten classes, 20 epochs",
        recipe=Recipe(
            model=partial(lenet, (1, sites.FULL_SIDE, sites.FULL_SIDE), 10),
            optimizer=partial(SGD, lr=0.01, momentum=0.9, weight_decay=1e-5, fused=True),
            epochs=20,
            batch_size=64,
        ),
        sites=partial(sites.niid_bench, classes=classes),
        batches=Batches.REPEATED,
        shares_gradients=True,
        slowness=[1.0],
        links=Links(mbit=[1000]),
        seeds=[41] if classes == 1 else [],
        minutes=20,
    )


def _on_home_links(step_s: float) -> Workload:
    return replace(
        SHORT["three-epochs"],
        title=f"`three-epochs` with the bytes of a ResNet-18, 20 Mbit/s, and steps of {step_s} s",
        batches=Batches.REPEATED,
        shares_gradients=True,
        step_s=step_s,
        slowness=[1.0],
        links=Links(parameters=RESNET18_PARAMETERS, gradient_bytes=RESNET18_GRADIENT_BYTES),
        seeds=[],
    )


WORKLOADS = {
    **{
        f"{name}-{form}": _in_form(name, workload, form)
        for name, workload in (SHORT | OTHERS).items()
        for form in FORMS
    },
    "niid-1-class": _niid_bench(classes=1),
    "niid-2-classes": _niid_bench(classes=2),
    "time-resnet18": _on_home_links(0.3),
}
