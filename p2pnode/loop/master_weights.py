"""Master weights: copies of a model's parameters that an optimizer keeps, and writes into the model
at each step.

Owns the search for them. A change to the model lasts only if it reaches these copies too.
Optimizers keep them anywhere, so they are recognised by their values. Must never take a moment or
another model's parameter for a copy.

Source: Micikevicius et al. 2018, Mixed Precision Training, §3.1.
"""

from __future__ import annotations

import gc
from collections import defaultdict
from collections.abc import Iterator, Mapping

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from p2pnode.protocols.encoding.tensors import State, parameters_of

DEPTH_MAX = 5  # of containers below an optimizer: `param_groups[0]["params"][0]` has 4

# A parameter's name, and a view of a copy in the parameter's shape.
Masters = list[tuple[str, Tensor]]


def find_masters(model: nn.Module, live: State) -> Masters:
    """Return the copies that optimizers of this process keep of `live`, the trained parameters of
    `model` by name.

    Takes about 0.1 s, since it looks at all objects of the process.
    """
    kinds: list[type] = [Optimizer]
    for kind in kinds:
        kinds += kind.__subclasses__()
    own = {value.data_ptr() for value in model.parameters() if type(value) is nn.Parameter}
    trained = [value for name, value in parameters_of(model).items() if name in live]
    # Not `gc.get_objects`: its list holds tuples that other threads are still building, and these
    # fail with SystemError
    optimizers = [
        _tensors_by_place(one, trained) for one in gc.get_referrers(*kinds) if type(one) in kinds
    ]
    ours = [
        one
        for one in optimizers
        if any(value.data_ptr() in own for place in one.values() for value in place)
    ]
    narrowest = min(value.element_size() for value in live.values())
    found = dict[int, tuple[str, Tensor]]()  # by address: several places may hold the same copy
    # An optimizer may know the masters only, and then they have a wider dtype.
    for places in ours or optimizers:
        for place in places.values():
            copies = [
                one
                for one in place
                if one.element_size() > narrowest or (ours and type(one) is Tensor)
            ]
            matched = list(
                _match(live, [one.detach() for one in copies if one.data_ptr() not in own])
            )
            # Zeros alone are no proof: moments begin so.
            if any(copy.min() != copy.max() for _, copy in matched):
                found |= {copy.data_ptr(): (name, copy) for name, copy in matched}
    return list(found.values())


def are_current(masters: Masters, live: State) -> bool:
    """Return True if the copies still have the model's values."""
    return all(torch.equal(copy.to(live[name]), live[name]) for name, copy in masters)


def _tensors_by_place(optimizer: Optimizer, trained: list[nn.Parameter]) -> dict[str, list[Tensor]]:
    """Return an optimizer's plain tensors by the names that lead to them, such as `.state.exp_avg`.

    State by parameter is read for `trained` only, in that order: new layers have equal values.
    """
    places = defaultdict[str, list[Tensor]](list)

    def visit(value: object, place: str, depth: int) -> None:
        if isinstance(value, Tensor):
            is_plain = (
                type(value) in (Tensor, nn.Parameter)
                and value.layout == torch.strided
                and not value.is_meta
            )
            if is_plain and value.is_floating_point():
                places[place].append(value)
        elif depth and isinstance(value, Mapping):
            by_parameter = isinstance(next(iter(value), None), Tensor)
            for key in filter(value.__contains__, trained) if by_parameter else value:
                visit(
                    value[key],
                    f"{place}.{key}" if isinstance(key, str) and "." not in key else place,
                    depth - 1,
                )
        elif depth and isinstance(value, list | tuple):
            for inner in value:
                visit(inner, place, depth - 1)

    visit(vars(optimizer), "", DEPTH_MAX)
    return places


def _match(live: State, copies: list[Tensor]) -> Iterator[tuple[str, Tensor]]:
    """Yield each parameter with the first unused copy that has its values.

    A flat copy may hold several parameters in a row.
    """
    for dtype in dict.fromkeys(value.dtype for value in live.values() if value.is_floating_point()):
        unused = defaultdict[tuple[float, ...], list[Tensor]](list)
        for copy in copies:
            unused[_head(copy, dtype)].append(copy)
        for name, value in live.items():
            candidates = unused[_head(value, dtype)] if value.dtype == dtype else []
            for index, copy in enumerate(candidates):
                is_flat = copy.dim() == 1 and len(copy) >= value.numel()
                part = copy[: value.numel()].view(value.shape) if is_flat else copy
                if torch.equal(part.to(value), value):
                    del candidates[index]
                    if is_flat:
                        unused[_head(rest := copy[value.numel() :], dtype)].insert(0, rest)
                    yield name, part
                    break


def _head(value: Tensor, dtype: torch.dtype) -> tuple[float, ...]:
    return tuple(value.reshape(-1)[:1].to(dtype).tolist())
