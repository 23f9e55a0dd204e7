"""Sparse updates for a module whose parameters are bfloat16 or float16.

A peer's update is often smaller than the last bit of such a parameter. So the sum and the local
model stay float32, and the module holds the local model rounded to its own precision. Only what
the optimizer changes is added back, so whatever rounding hides remains until it adds up.

Source: master weights (Micikevicius et al. 2018, Mixed Precision Training, section 3.1).
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import torch
from torch import Tensor, nn

from p2pnode.protocols.encoding.tensors import LazyModel, Model
from p2pnode.protocols.merging.base import ModelReader
from p2pnode.protocols.sparse.model import SparseModel
from p2pnode.protocols.spsa.parameters import ParameterMemory, trainable
from p2pnode.protocols.wire.identity import LogId
from p2pnode.training.steps import Steps

HALF_DTYPES = frozenset({torch.float16, torch.bfloat16})


class HalfSparseModel(SparseModel):
    """A `SparseModel` whose module has rounded copies of the parameters, instead of views.

    Entries change only `local`. The module follows in `training`, `shown` and `update_module`.

    Args:
        model: The module. Its parameters keep their dtypes.
        log: See `SparseModel`.
        initial: The base, which may be more precise than the module. Defaults to its weights.
    """

    def __init__(self, model: nn.Module, log: LogId, initial: Model | None = None) -> None:
        self._rounded = trainable(model)
        self._rounded_memory = ParameterMemory(model)
        weights = initial or self._rounded
        base = LazyModel(
            self._rounded, lambda name: weights[name].to(self._rounded[name].device, torch.float32)
        )
        super().__init__(parameter_container(base), log)
        self.model = model

    def update_module(self) -> None:
        """Round the local model into the module."""
        self._rounded_memory.reclaim()
        live = self.live
        for name, value in self._rounded.items():
            value.copy_(live[name])

    @contextmanager
    def training(self) -> Iterator[None]:
        """Add the changes that the module undergoes in this context to the local model."""
        self.update_module()
        try:
            yield
        finally:
            self._rounded_memory.reclaim()
            live = self.live
            for name, value in self._rounded.items():
                precise = live[name]
                precise.add_(value.float() - precise.to(value.dtype))

    @contextmanager
    def shown(self, values: Tensor | None = None) -> Iterator[None]:
        try:
            with super().shown(values):
                self.update_module()
                yield
        finally:
            self.update_module()


class HalfSteps:
    """Makes `local`'s steps count for the float32 local model of `model`. Implements `Steps`."""

    def __init__(self, local: Steps, model: HalfSparseModel) -> None:
        self._local = local
        self._model = model

    def __getattr__(self, name: str) -> Any:
        return getattr(self._local, name)

    def advance(self, steps: int, age: int) -> None:
        with self._model.training():
            self._local.advance(steps, age)

    def learn(self, steps: int, age: int) -> float:
        with self._model.training():
            return self._local.learn(steps, age)


def make_sparse_model(
    model: nn.Module, log: LogId, read_initial: ModelReader | None = None
) -> SparseModel:
    """Return the `SparseModel` for a module of any supported precision.

    Args:
        model: The module, with its initial weights.
        log: See `SparseModel`.
        read_initial: Returns the initial weights before they were rounded to half precision.

    Raises:
        ValueError: The module does not support sparse updates.
    """
    dtypes = {value.dtype for value in trainable(model).values()}
    if dtypes & HALF_DTYPES and torch.float64 not in dtypes:
        initial = None if read_initial is None else read_initial()
        return HalfSparseModel(model, log, initial)
    return SparseModel(model, log)


def steps_for_model(local: Steps, model: SparseModel) -> Steps:
    """Return steps that train the local model of `model`, given steps that train its module."""
    return HalfSteps(local, model) if isinstance(model, HalfSparseModel) else local


def parameter_container(state: Model) -> nn.Module:
    """Return a module without a forward pass that holds copies of `state` under the same names."""
    root = nn.Module()
    for name, value in state.items():
        *path, leaf = name.split(".")
        module = root
        for part in path:
            if part not in module._modules:
                module.add_module(part, nn.Module())
            module = module.get_submodule(part)
        module.register_parameter(leaf, nn.Parameter(value.clone()))
    return root
