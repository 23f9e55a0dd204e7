"""The traces: hashes that change when a part of the product behaves differently.

Most are those of short seeded runs. A simulation's trace covers every event of every node, and that
of scripts their saved weights, traffic and virtual time. What no such run reaches is traced by its
code instead.
"""

from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial

from torch import nn
from torch.optim import SGD

from benchmarks.common.data import CLASSES
from benchmarks.common.digests import code_digest, digest, numeric_libraries
from benchmarks.common.records import Record
from benchmarks.common.simulation import baselines_trace
from benchmarks.scores import references
from benchmarks.scores import runs as scores
from benchmarks.scores.runs import IID, SKEWED, WITH_ADAM, WITH_SGD, daemons, scripts
from benchmarks.workloads import recipe
from benchmarks.workloads.member import Member, Start
from benchmarks.workloads.recipe import Batches
from benchmarks.workloads.study import Study, calm, one_site
from p2pnode import Shard, SubspaceAdapter, Task
from p2pnode.tasks.digits import digits

SEED = references.SEED


async def _one_leaves(study: Study) -> None:
    await calm(study)
    await study.kill(study.sites[-1], at=0.3)


def _shift_labels(model: nn.Module, member: Member) -> None:
    _, labels = member.training
    labels.copy_((labels + 1) % CLASSES)


def _initialize_again(model: nn.Module, member: Member) -> None:
    model.load_state_dict(member.recipe.model().state_dict())


def _with_adapter(shard: Shard) -> Task:
    return replace(digits(shard), scalars=None, adapter=SubspaceAdapter())


_FAST = replace(WITH_SGD, optimizer=partial(SGD, lr=0.03, momentum=0.9))
_FOUR = partial(IID, sizes=[360] * 4)
_FLEET: Record = {"hidden": (8,), "node_samples": 40, "step_s": 0.2, "evaluate_s": 1e6}

# Beside the runs of `scores`, which have no refit, no mistakes and no large swarm.
_FURTHER_RUNS: dict[str, Callable[[int], Record]] = {
    "refit": partial(scripts, recipe=WITH_ADAM, sites=SKEWED, config={}),
    "absence": partial(
        scripts,
        recipe=WITH_ADAM,
        sites=SKEWED,
        config={},
        story=_one_leaves,
        spare_members=1,
        patience_s=2.0,
    ),
    "gradients": partial(
        scripts,
        recipe=replace(WITH_SGD, epochs=1, schedule=recipe.constant),
        sites=SKEWED,
        batches=Batches.REPEATED,
        shares_gradients=True,
    ),
    "wrong-labels": partial(
        scripts,
        recipe=replace(_FAST, epochs=10),
        sites=_FOUR,
        has_culprit=True,
        story=one_site(Start(event=_shift_labels)),
    ),
    "long-round": partial(
        scripts,
        recipe=WITH_ADAM,
        sites=_FOUR,
        has_culprit=True,
        story=one_site(Start(event=_initialize_again, event_at=0.8)),
    ),
    "daemons": partial(daemons, seconds=14.0, quiet_s=6.0, bandwidth_mbit=1.0),
    "aggregation": partial(daemons, nodes=32, seconds=20.0, quiet_s=2.0, **_FLEET),
    "aggregation-faults": partial(
        daemons,
        nodes=32,
        seconds=36.0,
        quiet_s=2.0,
        partition_s=12.0,
        partition_for_s=14.0,
        **_FLEET,
    ),
    "adapter": partial(daemons, task=_with_adapter, mode="scalars", seconds=8.0, quiet_s=3.0),
    "modest": partial(daemons, mode="modest", nodes=8, trainers=3, steps=60, local_steps=10),
    "churn": partial(
        daemons, mode="models", nodes=8, seconds=12.0, disaster_s=4.0, loss_fraction=0.5, **_FLEET
    ),
}


def _trace_of(run: Callable[[int], Record]) -> str:
    return str(run(SEED)["trace"])


# These compute with floating-point numbers, so another CPU may give other traces.
RUNS: dict[str, Callable[[], str]] = {
    **{name: partial(_trace_of, run) for name, run in (scores.RUNS | _FURTHER_RUNS).items()},
    "simulated-baselines": baselines_trace,
}

_FILES: dict[str, Sequence[str]] = {
    "attacks-code": ["simulations/attacks/*.py", "simulations/scenarios/attacks.toml"],
    "baselines-code": [
        "benchmarks/workloads/baselines.py",
        "simulations/baselines/methods.py",
        "simulations/baselines/mixer.py",
    ],
    "images-code": ["p2pnode/tasks/images.py"],
    "integrations-code": ["p2pnode/integrations/*.py"],
    "merging-code": ["protocols/merging/*.py"],
    "recipes-code": ["p2pnode/recipes/*.py"],
    "rivals-code": ["benchmarks/rivals/run_*.py", "benchmarks/rivals/requirements.txt"],
    "transport-code": ["p2pnode/network/libp2p/**/*.py", "deploy/bundle/requirements.txt"],
    "frameworks": [".ci/requirements-frameworks.txt"],
    **{
        f"{name}.toml": [f"simulations/scenarios/{name}.toml"]
        for name in ("vanishing_variance", "disaster", "modest", "just_one_byte")
    },
    "standard-scenarios": [
        "simulations/scenarios/fleet.toml",
        "simulations/scenarios/niid_bench.toml",
    ],
}

# These are the same on every CPU.
SOURCES: dict[str, Callable[[], str]] = {
    **{name: partial(code_digest, *patterns) for name, patterns in _FILES.items()},
    "libraries": lambda: digest(numeric_libraries()),
}
