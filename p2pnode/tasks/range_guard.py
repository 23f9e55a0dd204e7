"""Turn a device-side assert into an ordinary error.

On a CPU, a label or a token id that is out of range raises an error, and so does a NaN in
`BCELoss`. On CUDA, the kernel asserts instead, and the process can never use the device again.

`RangeGuard` replaces such values before the kernel sees them, and records that on the device. The
host reads the record later, together with the loss, so the guard never waits per operation. It
covers the functions in `_RULES`, when Python calls them. It cannot see into TorchScript or custom
kernels.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any, NamedTuple

import torch
from torch import Tensor
from torch._C import _functorch
from torch.nn import functional
from torch.overrides import TorchFunctionMode

_INDEX_DTYPES = (torch.int32, torch.int64)


class OutOfRangeError(IndexError, RuntimeError):
    """A value was out of range on a device. A CPU raises one of the two base classes for it."""


class RangeGuard(TorchFunctionMode):
    """A context that keeps values that are out of range from a device's kernels.

    Results, including gradients, are meaningless until `read` has returned without an error.

    Args:
        device: Where the work is done. On a CPU, the guard does nothing.
    """

    def __init__(self, device: torch.device) -> None:
        super().__init__()
        self._is_needed = device.type != "cpu"
        self._faults: dict[str, Tensor] = {}  # By message: a boolean scalar on the device.

    def __enter__(self) -> RangeGuard:
        if self._is_needed:
            super().__enter__()  # type: ignore[no-untyped-call]
        return self

    def __exit__(self, *details: object) -> None:
        if self._is_needed:
            super().__exit__(*details)  # type: ignore[no-untyped-call]

    def __torch_function__(
        self,
        function: Callable[..., Any],
        types: Any,
        args: tuple[Any, ...] = (),
        kwargs: dict[str, Any] | None = None,
    ) -> Any:
        call = _Call(list(args), dict(kwargs or {}), self._faults)
        if function in _RULES:
            _RULES[function](call)
        return function(*call.args, **call.kwargs)

    def read(self, *scalars: Tensor | float) -> list[float]:
        """Return the values of `scalars`, for which the host waits only once.

        Raises:
            OutOfRangeError: A value was replaced since the last call.
        """
        faults, self._faults = self._faults, {}
        values = _to_floats([*faults.values(), *scalars])
        for message, has_occurred in zip(faults, values, strict=False):
            if has_occurred:
                raise OutOfRangeError(message)
        return values[len(faults) :]


@contextmanager
def checking_ranges(device: torch.device) -> Iterator[None]:
    """Guard a block, and raise `OutOfRangeError` at its end if a value was out of range."""
    with RangeGuard(device) as guard:
        yield
    guard.read()


def _to_floats(scalars: list[Tensor | float]) -> list[float]:
    values = [value.detach() if isinstance(value, Tensor) else value for value in scalars]
    remote = {
        index: value.reshape(())
        for index, value in enumerate(values)
        if isinstance(value, Tensor) and not value.is_cpu
    }
    # `stack` promotes to the widest dtype, so nothing is rounded.
    fetched = torch.stack(list(remote.values())).tolist() if remote else []
    by_index = dict(zip(remote, fetched, strict=True))
    return [float(by_index.get(index, value)) for index, value in enumerate(values)]


class _Call(NamedTuple):
    """The arguments of an intercepted call, which a rule may replace."""

    args: list[Any]
    kwargs: dict[str, Any]
    faults: dict[str, Tensor]

    def get(self, position: int, name: str, default: Any = None) -> Any:
        return self.args[position] if position < len(self.args) else self.kwargs.get(name, default)

    def put(self, position: int, name: str, value: Any) -> None:
        if position < len(self.args):
            self.args[position] = value
        else:
            self.kwargs[name] = value

    def valid(self, values: Tensor, is_valid: Tensor, message: str) -> Tensor:
        """Return `values` with zeros in place of the invalid ones, and record if there are any."""
        is_invalid = ~is_valid
        has_fault = _outside_vmap(is_invalid).any()
        if message in self.faults:
            has_fault = has_fault | self.faults[message].to(has_fault.device)
        self.faults[message] = has_fault
        return values.masked_fill(is_invalid, 0)

    def limit(self, position: int, name: str, count: int, message: str) -> None:
        """Keep an argument's indices in `range(count)`."""
        indices = self.get(position, name)
        if _is_index(indices):
            self.put(position, name, self.valid(indices, _within(indices, 0, count), message))


def _outside_vmap(value: Tensor) -> Tensor:
    while not torch.compiler.is_compiling() and _functorch.is_functorch_wrapped_tensor(value):
        value = _functorch.get_unwrapped(value)
    return value


def _is_index(value: object) -> bool:
    return isinstance(value, Tensor) and value.dtype in _INDEX_DTYPES and not value.is_nested


def _within(indices: Tensor, first: int, end: int) -> Tensor:
    return (indices >= first) & (indices < end)


def _limit_labels(call: _Call) -> None:
    outputs = call.get(0, "input")
    labels = call.get(1, "target")
    if labels.is_floating_point() or not outputs.dim():
        return
    wide = labels.long()  # Labels may be bytes.
    is_valid = _within(wide, 0, outputs.shape[min(1, outputs.dim() - 1)])
    if "ignore_index" in call.kwargs:  # `torch.nn.functional` passes on all options by name.
        is_valid = is_valid | (wide == call.kwargs["ignore_index"])
    call.put(1, "target", call.valid(labels, is_valid, "a label is out of range for the outputs"))


def _limit_probabilities(call: _Call) -> None:
    for position, name in enumerate(("input", "target")):
        values = call.get(position, name)
        if values is not None:
            is_valid = (values >= 0) & (values <= 1)
            message = "a probability is not between 0 and 1"
            call.put(position, name, call.valid(values, is_valid, message))


def _limit_tokens(call: _Call) -> None:
    call.limit(
        0, "input", call.get(1, "weight").shape[0], "a token id is out of range for the embedding"
    )


def _limit_one_hot(call: _Call) -> None:
    classes = call.get(1, "num_classes", -1)
    if classes == -1:  # torch infers it from the largest label.
        classes = torch.iinfo(torch.int32).max
    call.limit(0, "input", classes, "a label is out of range for one_hot")


def _limit_along_dimension(call: _Call) -> None:
    source = call.get(0, "input")
    if source.dim():
        call.limit(2, "index", source.shape[call.get(1, "dim")], "an index is out of range")


def _limit_subscript(call: _Call) -> None:
    source, subscript = call.args[:2]
    parts = list(subscript) if isinstance(subscript, tuple) else [subscript]
    if not any(map(_is_index, parts)):
        return
    spans = [_dimensions_indexed(part) for part in parts]
    dimension = 0
    for position, (part, span) in enumerate(zip(parts, spans, strict=True)):
        if _is_index(part) and dimension < source.dim():
            size = source.shape[dimension]
            is_valid = _within(part, -size, size)
            parts[position] = call.valid(part, is_valid, "an index is out of range")
        dimension += source.dim() - sum(spans) if part is Ellipsis else span
    call.args[1] = tuple(parts)


def _dimensions_indexed(part: object) -> int:
    if isinstance(part, Tensor) and not _is_index(part):
        return part.dim()  # A mask.
    return 0 if part is None or part is Ellipsis or isinstance(part, bool) else 1


_RULES: dict[Callable[..., Any], Callable[[_Call], None]] = {
    functional.cross_entropy: _limit_labels,
    functional.nll_loss: _limit_labels,
    functional.multi_margin_loss: _limit_labels,
    functional.binary_cross_entropy: _limit_probabilities,
    functional.embedding: _limit_tokens,
    functional.embedding_bag: _limit_tokens,
    functional.one_hot: _limit_one_hot,
    torch.gather: _limit_along_dimension,
    torch.index_select: _limit_along_dimension,
    torch.scatter: _limit_along_dimension,
    torch.scatter_add: _limit_along_dimension,
    Tensor.gather: _limit_along_dimension,
    Tensor.index_select: _limit_along_dimension,
    Tensor.scatter: _limit_along_dimension,
    Tensor.scatter_: _limit_along_dimension,
    Tensor.scatter_add: _limit_along_dimension,
    Tensor.scatter_add_: _limit_along_dimension,
    Tensor.__getitem__: _limit_subscript,
    Tensor.__setitem__: _limit_subscript,
}
