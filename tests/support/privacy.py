"""Private training in an Opacus loop or in a task, and the epsilon that Opacus reports for it."""

import threading
from collections.abc import Callable, Iterable
from dataclasses import astuple, replace
from itertools import chain, islice, repeat
from typing import Any

import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

from p2pnode import Private, Task
from p2pnode.ipc.watchdog import Heartbeat
from p2pnode.learning.privacy.budget import Budget, import_opacus
from p2pnode.protocols.api.jobs import NoisySteps
from p2pnode.tasks.devices import CPU
from p2pnode.tasks.samples import Samples
from p2pnode.tasks.training.dp_sgd import DpSgdSteps, resolve_private

CLIP = 0.1


def private_loop(norm: nn.Module | None = None, **options: Any) -> tuple[Any, ...]:
    from opacus import PrivacyEngine

    torch.manual_seed(0)
    model = nn.Linear(8, 2) if norm is None else nn.Sequential(norm, nn.Linear(8, 2))
    engine = PrivacyEngine(accountant="rdp")
    loader = DataLoader(
        TensorDataset(torch.randn(640, 8), torch.arange(640) % 2),
        32,
        generator=torch.Generator().manual_seed(0),
    )
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    return engine, *engine.make_private(
        module=model,
        optimizer=optimizer,
        data_loader=loader,
        noise_multiplier=1.5,
        max_grad_norm=1,
        **options,
    )


def make_steps(
    loop: tuple[Any, ...], count: int, after: Callable[[], object] = lambda: None
) -> None:
    _, model, optimizer, loader = loop
    for inputs, labels in islice(chain.from_iterable(repeat(loader)), count):
        optimizer.zero_grad()
        nn.functional.cross_entropy(model(inputs), labels).backward()  # type: ignore[no-untyped-call]
        optimizer.step()
        after()


def task_of(model: nn.Module, count: int = 16, **changes: Any) -> Task:
    data = (
        torch.randn(count, 4, generator=torch.Generator().manual_seed(1)),
        torch.arange(count) % 3,
    )
    return replace(
        Task(
            model,
            data,
            data,
            nn.functional.cross_entropy,
            lambda parameters: torch.optim.SGD(parameters, 1.0),
            16,
        ),
        **changes,
    )


def steps_of(task: Task, budget: Budget | None = None, **private: Any) -> DpSgdSteps:
    budget = budget or Budget(
        Private(**{"epsilon": 8, "steps": 10, "clip": CLIP, "lr_factor": 1, **private})
    )
    resolve_private(task, budget.private)
    return DpSgdSteps(
        task,
        Samples.of(task, "train_data", CPU),
        budget,
        threading.Event(),
        Heartbeat(),
    )


def by_accountant(history: Iterable[NoisySteps], kind: str = "rdp") -> float:
    import_opacus()
    from opacus.accountants import create_accountant

    accountant = create_accountant(kind)
    accountant.history = list(map(astuple, history))
    return float(accountant.get_epsilon(1e-5))
