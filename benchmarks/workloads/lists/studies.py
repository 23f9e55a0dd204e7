"""Three sites whose scripts are killed and restarted, as by a scheduler or a reboot."""

import asyncio
import time
from dataclasses import replace
from functools import partial

from torch import nn
from torch.optim import Adam

from benchmarks.workloads import models, recipe, sites
from benchmarks.workloads.member import Member, Preempted, Start
from benchmarks.workloads.recipe import Recipe
from benchmarks.workloads.sites import Split
from benchmarks.workloads.study import Study, calm, one_site, restart
from benchmarks.workloads.workload import Workload

ANN, BOB, CAT = range(3)
PATIENCE_S = 8.0  # Stands for the default of 300 s in a run of days.
CRASHES = 5
STALL_S = 40.0
RESUMED = Start(resume_at="run")

MLP = Recipe(
    model=models.mlp, optimizer=partial(Adam, lr=3e-3, fused=True), schedule=recipe.cosine, epochs=1
)
SKEWED = partial(sites.drawn, source=sites.clothes, split=Split.SKEWED, sizes=[19_200] * 3)


def _preempt(model: nn.Module, member: Member) -> None:
    raise Preempted


async def _queue(study: Study) -> None:
    await study.start(study.sites, Start(event=_preempt, event_at=0.4))
    await study.ended(study.sites)
    await study.start([ANN], RESUMED)
    await asyncio.sleep(3 * PATIENCE_S)
    await study.start([BOB, CAT], RESUMED)


async def _crash_loop(study: Study) -> None:
    await calm(study)
    for _ in range(CRASHES):
        await study.kill(CAT, at=0.29)
        await study.start([CAT], Start(resume_at=0.2))


async def _requeue(study: Study) -> None:
    await calm(study)
    await study.ended(study.sites)
    await study.start(study.sites, Start(resume_at=1.0))


async def _never_returns(study: Study) -> None:
    await calm(study)
    await study.kill(CAT, at=0.3)


async def _overnight(study: Study, *, start: Start) -> None:
    await _never_returns(study)
    await study.reaches(ANN, 0.7)
    await study.start([CAT], start)


async def _too_late(study: Study) -> None:
    await calm(study)
    await study.kill(CAT, at=0.8)
    await study.ended([ANN, BOB])
    await study.start([CAT], RESUMED)
    await study.until(lambda: any("P2PNODE_SERVE" in line for line in study.machines[CAT].printed))
    await study.start([ANN], Start(serves=True))
    await study.ended([CAT])
    await study.kill(ANN)


_workload = partial(
    Workload, recipe=MLP, sites=SKEWED, step_s=0.03, patience_s=PATIENCE_S, fedavg_rounds=100
)
_with_quorum_of_two = partial(_workload, spare_members=1)

WORKLOADS = {
    "calm": _workload(title="no fault"),
    "stall": _workload(
        title=f"one script stands still for {STALL_S:.0f} s at 30%",
        story=one_site(Start(event=lambda *_: time.sleep(STALL_S), event_at=0.3)),
    ),
    "reboot": _workload(
        title="one is down for twice the patience at 30%, and repeats its steps",
        story=restart(at=0.3, down_s=2 * PATIENCE_S),
    ),
    "resume": _workload(
        title="one is killed at 30%, and resumes at the run's step",
        story=restart(at=0.3, start=RESUMED),
    ),
    "replay": _workload(
        title="one is killed at 89%, and resumes from 80%",
        story=restart(at=0.89, start=Start(resume_at=0.8)),
    ),
    "queue": _workload(
        title="all are preempted at 40%, and one restarts long before the others", story=_queue
    ),
    "crash-loop": _workload(title="one crashes at the same step five times", story=_crash_loop),
    "requeue": _workload(title="all start again after the end, and save again", story=_requeue),
    "overnight": _with_quorum_of_two(
        title="quorum 2; one is away from 30% to 70%, and skips those steps",
        story=partial(_overnight, start=RESUMED),
    ),
    "overnight-plain": _with_quorum_of_two(
        title="the same, but it repeats its steps", story=partial(_overnight, start=Start())
    ),
    "too-late": _with_quorum_of_two(
        title="quorum 2; one is killed at 80%, and fetches the model after the end", story=_too_late
    ),
    "never-returns": _with_quorum_of_two(
        title="quorum 2; one leaves for good at 30%", story=_never_returns
    ),
}
WORKLOADS |= {
    f"{name}-batchnorm": replace(
        WORKLOADS[name],
        title=f"`{name}` with BatchNorm",
        recipe=replace(MLP, model=partial(models.mlp, has_norm=True)),
        seeds=[1],
    )
    for name in ("calm", "reboot", "crash-loop", "overnight", "never-returns")
}
WORKLOADS |= {
    f"{name}-iid": replace(
        WORKLOADS[name],
        title=f"`{name}` with IID data",
        sites=partial(SKEWED, split=Split.SIMILAR),
        seeds=[1],
    )
    for name in ("calm", "never-returns")
}
