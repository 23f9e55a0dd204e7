"""Trains one arm of a row of quality.

All arms have the same initial weights, batches, optimizer and schedule. `alone` is the first member
without peers, and `pooled` takes each step on the batches of all members. The traffic of a baseline
is computed: what a ring all-reduce of float32 parameters sends per member. That of p2pnode is
counted by its node until the last step, so it lacks the one update that `close` sends.
"""

import copy
import math
import time
from collections.abc import Sequence

import torch
from torch import Tensor, nn

from benchmarks.common.data import concatenate
from benchmarks.common.records import Record
from benchmarks.gpu.models import Gpt, build_model, compute_loss, count_parameters
from benchmarks.gpu.problems import Problem, SkewedImages, SourceCode
from benchmarks.gpu.rows import Case, QualityRow, outer_step
from benchmarks.gpu.sites import Site, file_digest, log_progress, read_status

WARM_UP_SHARE = 0.05  # Of the steps.
FINAL_RATE_SHARE = 0.05  # Of the highest learning rate.
PROGRESS_INTERVAL_STEPS = 250
FLOAT32_BYTES = 4
MB = 1e6


class Trainer:
    """Takes optimizer steps on the batches of some members, with a warm-up and a cosine decay."""

    def __init__(
        self, model: nn.Module, problem: Problem, case: Case, members: Sequence[int]
    ) -> None:
        self.model = model
        self._problem = problem
        self._steps = case.steps
        self._generators = {
            member: torch.Generator(case.device).manual_seed(1000 * case.seed + member + 1)
            for member in members
        }
        self._optimizer = problem.optimizer(model)
        self._schedule = torch.optim.lr_scheduler.LambdaLR(self._optimizer, self._rate_share)

    def step(self) -> Tensor:
        batches = [self._problem.batch(*source) for source in self._generators.items()]
        loss = compute_loss(self.model, *concatenate(batches))
        loss.backward()
        nn.utils.clip_grad_norm_(self.model.parameters(), self._problem.gradient_norm_max)
        self._optimizer.step()
        self._optimizer.zero_grad()
        self._schedule.step()
        if self._schedule.last_epoch % PROGRESS_INTERVAL_STEPS == 0:
            log_progress(f"step {self._schedule.last_epoch}: loss {loss.item():.4f}")
        return loss.detach()

    def _rate_share(self, step: int) -> float:
        cosine = (1 + math.cos(math.pi * step / self._steps)) / 2
        warm_up = (step + 1) / (WARM_UP_SHARE * self._steps)
        return min(warm_up, FINAL_RATE_SHARE + (1 - FINAL_RATE_SHARE) * cosine)


def measure(site: Site, row: QualityRow) -> Record:
    """Train as one script of the case, and return its figures."""
    case = site.case
    device = torch.device(case.device)
    model = build_model(row.model, device=device, seed=case.seed)
    problem: Problem
    if isinstance(model, Gpt):
        problem = SourceCode(row, context=model.context, device=device)
    else:
        problem = SkewedImages(row, device=device)

    log_progress("training")
    started = time.monotonic()
    if case.arm == "p2pnode":
        figures = _train_in_swarm(Trainer(model, problem, case, [site.index]), site)
    elif case.arm in ("alone", "pooled"):
        members = range(row.members if case.arm == "pooled" else 1)
        trainer = Trainer(model, problem, case, members)
        for _ in range(case.steps):
            trainer.step()
        figures = {"sent_mb": case.steps * _all_reduce_mb(model, members=len(members))}
    else:
        averages = _train_with_averages(model, problem, case, members=row.members)
        figures = {"sent_mb": averages * _all_reduce_mb(model, members=row.members)}
    score = problem.score(model.eval())
    return {
        problem.metric: score,
        **figures,
        "train_s": time.monotonic() - started,
        "parameters": count_parameters(model),
    }


@torch.no_grad()
def take_outer_step(
    model: nn.Module, replicas: Sequence[nn.Module], optimizer: torch.optim.Optimizer
) -> None:
    """Use the replicas' mean change as the model's gradient, and reset them to the result."""
    all_parameters = (module.parameters() for module in (model, *replicas))
    for shared, *local in zip(*all_parameters, strict=True):
        shared.grad = torch.zeros_like(shared)
        for parameter in local:
            shared.grad.add_(shared - parameter, alpha=1 / len(local))
    optimizer.step()
    all_buffers = (module.buffers() for module in (model, *replicas))
    for shared, *local in zip(*all_buffers, strict=True):
        shared.copy_(torch.stack(local).float().mean(dim=0))
    for replica in replicas:
        replica.load_state_dict(model.state_dict())


def _train_in_swarm(trainer: Trainer, site: Site) -> Record:
    with site.join(trainer.model) as swarm:
        log_progress("joined")
        for _ in range(site.case.steps):
            swarm.step(trainer.step())
        status = read_status(swarm)
        log_progress("closing")
    return {
        "sent_mb": status.bytes_sent / MB,
        "drift": status.drift.value,
        "digest": file_digest(trainer.model),
    }


def _train_with_averages(model: nn.Module, problem: Problem, case: Case, *, members: int) -> int:
    """Train by DiLoCo, of which FedAvg is a special case. Return the number of averages."""
    rate, momentum = outer_step(case.arm)
    outer = torch.optim.SGD(model.parameters(), lr=rate, momentum=momentum, nesterov=momentum > 0)
    replicas = [copy.deepcopy(model) for _ in range(members)]
    trainers = [Trainer(replica, problem, case, [index]) for index, replica in enumerate(replicas)]
    starts = range(0, case.steps, case.interval)
    for start in starts:
        for trainer in trainers:
            for _ in range(min(case.interval, case.steps - start)):
                trainer.step()
        take_outer_step(model, replicas, outer)
    return len(starts)


def _all_reduce_mb(model: nn.Module, *, members: int) -> float:
    return 2 * (members - 1) / members * FLOAT32_BYTES * count_parameters(model) / MB
