"""Does each special case of Algorithms 2 and 3 earn its place?

A row switches one off in the product, on the workload that needs it. Both runs have the same seed.
A score is the worst member's accuracy in percent.
"""

import math
import time
from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace
from functools import partial
from statistics import fmean
from unittest.mock import patch

from torch.optim import SGD, Adagrad

from benchmarks import open_ended, speed_up
from benchmarks.common.jobs import Measurement
from benchmarks.common.records import Record, Runs, cell, markdown
from benchmarks.common.simulation import simulate
from benchmarks.grid import arms, runs
from benchmarks.scores.runs import DISJOINT, WITH_SGD
from benchmarks.workloads import recipe, sites
from benchmarks.workloads.launcher import Launch
from benchmarks.workloads.lists import epochs, harm, long_runs, short
from benchmarks.workloads.member import Start
from benchmarks.workloads.study import one_site
from benchmarks.workloads.workload import Workload
from p2pnode.learning.sparse.vote import DriftVote
from p2pnode.protocols.sparse.summary import SwarmView

OUTER = "p2pnode.protocols.sparse.outer_step"
SUMMARY = "p2pnode.protocols.sparse.summary"
DRIFT = "p2pnode.protocols.sparse.drift"
MOMENTUM = "p2pnode.protocols.sparse.momentum"
HOOK = "p2pnode.learning.hooks.optimizer_hook"
STEPS = "p2pnode.tasks.training.local_steps"
VOTE = "p2pnode.learning.sparse.vote"
STALL_S = 30.0


@dataclass(frozen=True, slots=True)
class Ablation:
    """`score` takes a seed. `value` replaces the dotted `name`, which switches the case off."""

    score: Callable[[int], float]
    name: str
    value: object
    minutes: float = 1.0


def measure(ablation: Ablation, seed: int) -> Record:
    """Return the scores with and without the special case."""
    usual = ablation.score(seed)
    # A property hides an attribute that only the instances have.
    with patch(ablation.name, ablation.value, create=isinstance(ablation.value, property)):
        without = ablation.score(seed)
    return {"with": usual, "without": without, "gain": usual - without}


def table(results: Mapping[str, Runs]) -> str:
    """Return both scores, and their paired difference."""
    columns = ("with", "without", "gain")
    rows = [
        [f"`{name}`", *(cell(runs, each) for each in columns)] for name, runs in results.items()
    ]
    return markdown(["special case", *columns], rows)


# Workloads


def _worst_file(workload: Workload, seed: int) -> float:
    return Launch(workload, seed).run()["worst_file"]


def _scripts(workload: Workload) -> Callable[[int], float]:
    return partial(_worst_file, workload)


def _daemons(seed: int, *, scored_from: float = 1.0, **keys: object) -> float:
    """Return the mean score from a fraction of the run on."""
    series = simulate(seed=seed, **keys)["swarm"].series
    return 100 * fmean(each.accuracy_min for each in series if each.t >= scored_from * series[-1].t)


def _drawn(number: int, **changes: object) -> Callable[[int], float]:
    """Return the score of a run of the grid, with other settings."""
    return partial(arms.default_score, replace(runs.draw(number), **changes))


def _suddenly_slow(seed: int) -> float:
    figures = open_ended.measure(open_ended.CASES["suddenly-slow"], seed)
    return min(figures["first"], figures["distant"])


TWO_CLASSES = Workload(
    title="five sites with two classes each, SGD at a constant rate",
    recipe=replace(
        epochs.MLP, optimizer=partial(SGD, lr=0.02, momentum=0.9, fused=True), epochs=12
    ),
    sites=partial(sites.by_class, members=5),
)
TEXT_PAIR = Workload(
    title="a pair with IID text, sizes 1:3",
    recipe=replace(long_runs.TEXT, epochs=4),
    sites=partial(sites.characters, sizes=[1600, 4800]),
    step_s=0.015,
    slowness=[1.0],
)
OTHER_OPTIMIZER = Workload(
    title="disjoint classes, and one site with Adagrad, whose drift is not corrected",
    recipe=replace(epochs.MLP, epochs=5),
    sites=partial(sites.by_class, members=3),
    story=one_site(Start(change_recipe=partial(replace, optimizer=partial(Adagrad, lr=0.02)))),
    patches={"p2pnode.learning.hooks.optimizer_hook.UNCORRECTED_OPTIMIZERS": (Adagrad,)},
)
STALLED_DEVICE = Workload(
    title="open-ended, disjoint classes; one device stands still, and stops early",
    script="open_ended",
    recipe=replace(WITH_SGD, schedule=recipe.constant, epochs=20),
    sites=partial(DISJOINT, sizes=[960] * 3),
    slowness=[1.0],
    story=one_site(Start(event=lambda *_: time.sleep(STALL_S), event_at=0.25, stop_at=0.5)),
)

_few = partial(_daemons, task="digits", nodes=4)
_three_classes = partial(_few, split="classes", node_classes=3, scored_from=0.5)
_crowd = partial(_daemons, task="digits", step_s=0.2)
_one_slow = partial(_three_classes, slowness=[1, 1, 1, 5], seconds=20.0, evaluate_s=2.0)
_restarts = partial(_three_classes, on_share=0.85, on_s=30.0, seconds=100.0, evaluate_s=4.0)
# As when they all join at once, or their model is too large to be aggregated.
_unaggregated = partial(_crowd, limits={"aggregation_members_min": 1 << 20})
_hundred_start = partial(_unaggregated, nodes=100, start_s=0.5, seconds=12.0, evaluate_s=6.0)
_tiny_shards = partial(_unaggregated, nodes=40, alpha=0.5, seconds=40.0, evaluate_s=20.0)
_lenet = partial(
    _daemons,
    scenario="niid_bench",
    arms={"swarm": {"split": "classes", "node_classes": 1}},
    baselines=[],
)


# Switches


def _always(value: object) -> property:
    return property(lambda _: value, lambda *_: None)


def _has_one_vote(vote: DriftVote, swarm: SwarmView) -> bool:
    return swarm.peers > 0 and vote.votes + swarm.votes > 0


_transformer = _scripts(speed_up.TRANSFORMER)
_few_steps = _scripts(epochs.WORKLOADS["few-steps"])
_disjoint = _scripts(epochs.WORKLOADS["disjoint"])

ABLATIONS = {
    "momentum": Ablation(_transformer, f"{MOMENTUM}.GAIN_MAX", 1.0),
    "warm-up": Ablation(_transformer, f"{MOMENTUM}.WARMUP_STEPS", 1),
    "unmeasured": Ablation(_lenet, f"{OUTER}.UNMEASURED_UPDATES", 0, minutes=20),
    "fade": Ablation(
        _drawn(2, members=4, steps=3000, size=500), f"{MOMENTUM}.FADE_STEPS", math.inf
    ),
    "short-rounds": Ablation(_drawn(232), f"{OUTER}.FULL_RELEASE_STEPS", 1),
    "response": Ablation(_drawn(381, steps=100, members=12), f"{DRIFT}.RESPONSE_STEPS", 1),
    "amplification": Ablation(_drawn(68), f"{HOOK}.AMPLIFICATION_MAX", 1e9),
    "newcomer": Ablation(_drawn(182), f"{STEPS}.NEWCOMER_WARMUP_STEPS", 1),
    "crowd-release": Ablation(_hundred_start, f"{OUTER}.CROWD_UPDATES", 0),
    "speed": Ablation(_scripts(harm.HONEST["unequal"]), f"{SUMMARY}.SPEED_RATIO_MAX", 1.0),
    "brief-plan": Ablation(_few_steps, f"{OUTER}.is_brief", lambda _: False),
    "share-limit": Ablation(_one_slow, f"{OUTER}.CORRECTED_SHARE_MAX", math.inf),
    "gradient-scale": Ablation(_disjoint, f"{SUMMARY}.SCALE_RATIO_MAX", 1.0),
    "steadiness": Ablation(_lenet, f"{OUTER}.DAMPING_MIN", 1.0, minutes=20),
    "first-stride": Ablation(_lenet, f"{OUTER}.OuterStep.has_corrected", _always(True), minutes=20),
    "cooldown": Ablation(_scripts(TWO_CLASSES), f"{OUTER}.COOLDOWN_FRACTION", 1e-9),
    "stall": Ablation(_scripts(STALLED_DEVICE), f"{DRIFT}.STALL_FACTOR", math.inf),
    "shedding": Ablation(_restarts, f"{DRIFT}.SHEDDING", 0.0),
    "leak": Ablation(_restarts, f"{DRIFT}.LEAK", 0.0),
    "residual-decay": Ablation(_scripts(short.WORKLOADS["clip"]), f"{DRIFT}.RESIDUAL_DECAY", 1.0),
    "uncorrected": Ablation(_scripts(OTHER_OPTIMIZER), f"{DRIFT}._Plan.uncorrected", _always(())),
    "round-growth": Ablation(_suddenly_slow, f"{VOTE}.ROUND_GROWTH_MAX", math.inf),
    "crowd-vote": Ablation(_tiny_shards, f"{VOTE}.CROWD_MEMBERS_MIN", math.inf),
    "pair-votes": Ablation(_scripts(TEXT_PAIR), f"{VOTE}.DriftVote._has_quorum", _has_one_vote),
    "lasting-vote": Ablation(_restarts, f"{VOTE}.DriftVote._has_different_data", _always(False)),
}

MEASUREMENTS = [
    Measurement(
        name=f"ablations/{name}", run=partial(measure, each), seeds=[], minutes=each.minutes
    )
    for name, each in ABLATIONS.items()
]
