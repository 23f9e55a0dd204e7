"""Load a synchronous method, and apply it to the live models of all nodes."""

import copy
from collections.abc import Sequence
from inspect import isclass
from numbers import Real
from typing import Any

import networkx as nx
import numpy as np
import torch
from torch import Tensor, nn

from p2pnode.errors import ConfigError, ErrorCode
from p2pnode.protocols.encoding.tensors import parameters_of, state_of, working_dtype
from p2pnode.simulations.baselines import methods
from p2pnode.simulations.baselines.methods import SynchronousRound
from p2pnode.simulations.scenarios.groups import METHODS
from p2pnode.user_code.loading import load_code, name_of, reporting_user_errors, unbound


class Mixer:
    """Ends each round of a baseline.

    A method sees no running statistics, because momentum could make a variance negative. Those are
    averaged over all nodes, without traffic.

    Args:
        spec: One of `METHODS`, with optional arguments. Or else a class or an object with a method
            `mix`, a function with that signature, or the name of any of these. An object is copied.
        models: Of all nodes, with equal weights.
        samples: Each node's number of training samples.
        names: The shared tensors. Defaults to all.
        graph: See `SynchronousRound`. Defaults to no links.
        seed: Of the method's generator.

    Raises:
        ConfigError: The method cannot be created.
    """

    def __init__(
        self,
        spec: object,
        models: Sequence[nn.Module],
        samples: Sequence[int],
        *,
        names: Sequence[str] | None = None,
        graph: Any = None,
        seed: int = 0,
    ) -> None:
        self._name = name_of(spec)
        self._method = _load_method(spec)
        self._clients: int = getattr(getattr(self._method, "__self__", None), "clients", 0)
        self._graph = graph or nx.empty_graph(len(models))
        self._rng = np.random.default_rng(seed)
        self._number = 0
        self._models = models
        states = [state_of(model, names) for model in models]
        parameters = parameters_of(models[0])
        floats = [name for name, value in states[0].items() if value.is_floating_point()]
        trained = [name for name in floats if name in parameters and parameters[name].requires_grad]
        self._buffer_names = [name for name in floats if name not in parameters]
        self._parameters = [[state[name] for name in trained] for state in states]
        self._starts = _read(self._parameters)
        self._weights = self._starts.new_tensor(samples) / sum(samples)

    def choose(self, present: Sequence[int]) -> list[int]:
        """Return the nodes that take part in the next round."""
        if not 0 < self._clients < len(present):
            return list(present)
        return sorted(self._rng.choice(present, self._clients, replace=False).tolist())

    @torch.no_grad()
    def mix(self, nodes: Sequence[int] | None = None) -> int:
        """Change the models in place, and return the bytes sent.

        Args:
            nodes: Those that take part, by default all. A single result replaces every model.

        Raises:
            ConfigError: The method has failed.
        """
        nodes = list(range(len(self._models)) if nodes is None else nodes)
        parameters = [self._parameters[node] for node in nodes]
        is_all = len(nodes) == len(self._models)
        weights = self._weights if is_all else self._weights[nodes] / self._weights[nodes].sum()
        graph = self._graph
        if not is_all:
            graph = nx.convert_node_labels_to_integers(graph.subgraph(nodes), ordering="sorted")
        starts = self._starts if is_all else self._starts[nodes]
        shape = starts.shape
        ended = SynchronousRound(
            number=self._number,
            models=_read(parameters),
            starts=starts,
            weights=weights.clone(),
            graph=graph,
            rng=self._rng,
        )
        with reporting_user_errors("baseline", f"baseline '{self._name}' failed"):
            result = self._method(ended)
        match result:
            case (Tensor() as mixed, sent) if mixed.shape in (shape, shape[1:]) and _is_size(sent):
                _write(mixed, parameters if mixed.shape == shape else self._parameters)
            case _:
                raise ConfigError(
                    f"baseline '{self._name}' must return a pair: a tensor of shape {tuple(shape)} "
                    f"or ({shape[1]},), and the number of bytes that were sent",
                    code=ErrorCode.INVALID_VALUE,
                    subject="baseline",
                )
        self._starts = _read(self._parameters)
        self._number += 1
        if self._buffer_names:  # A step may have replaced them.
            buffers = [list(state_of(model, self._buffer_names).values()) for model in self._models]
            _write(weights @ _read(buffers)[nodes].to(weights), buffers)
        return int(sent)


def _load_method(spec: object) -> Any:
    name, bracket, arguments = str(spec).partition("(")
    is_built_in = isinstance(spec, str) and name in METHODS
    source = f"{methods.__name__}:{METHODS[name]}{bracket}{arguments}" if is_built_in else spec
    code = load_code("baseline", source)
    with reporting_user_errors("baseline", f"creating baseline '{name_of(spec)}' failed"):
        method = code() if isclass(unbound(code)) else copy.deepcopy(code)
        return method.mix if hasattr(method, "mix") or not callable(method) else method


def _is_size(value: object) -> bool:
    is_number = isinstance(value, Real) or (isinstance(value, Tensor) and value.numel() == 1)
    return is_number and 0 <= float(value) < np.inf  # type: ignore[arg-type]


def _read(models: Sequence[Sequence[Tensor]]) -> Tensor:
    values = torch.cat([tensor.reshape(-1) for model in models for tensor in model])
    return values.view(len(models), -1).to(working_dtype(values.dtype))


def _write(rows: Tensor, models: Sequence[Sequence[Tensor]]) -> None:
    sizes = [tensor.numel() for tensor in models[0]]
    columns = torch.split(rows.expand(len(models), -1), sizes, dim=1)
    for values, tensors in zip(columns, zip(*models, strict=True), strict=True):
        torch._foreach_copy_(tensors, values.reshape(len(models), *tensors[0].shape).unbind())
