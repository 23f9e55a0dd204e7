"""Work on a model piece by piece, so that no second copy of it is ever in memory.

One tensor at a time is not enough, because an embedding can be half of a language model.
"""

import math
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from functools import partial

import torch
from torch import Tensor

from p2pnode.protocols.encoding.tensors import (
    Model,
    Schema,
    State,
    TensorSpec,
    check_form,
    check_names,
    check_values,
    working_dtype,
)

PIECE_ELEMENTS = 1 << 19  # 2 MiB of float32: little memory, and few calls.


@dataclass(frozen=True, slots=True)
class StreamedTensor:
    """A tensor that is computed or read when it is needed.

    Attributes:
        read: Returns the elements from `first` up to `last` in row-major order, as a flat tensor.
            The result may be a view, so callers must not change it.
    """

    shape: tuple[int, ...]
    dtype: torch.dtype
    read: Callable[[int, int], Tensor]

    def numel(self) -> int:
        return math.prod(self.shape)


Source = Tensor | StreamedTensor


class StreamedModel(Mapping[str, Tensor]):
    """A model that builds a whole tensor only on access. This module's functions never do so."""

    def __init__(self, sources: Mapping[str, Source]) -> None:
        self.sources = sources

    def __getitem__(self, name: str) -> Tensor:
        source = self.sources[name]
        if isinstance(source, Tensor):
            return source
        return source.read(0, source.numel()).view(source.shape)

    def __contains__(self, name: object) -> bool:
        return name in self.sources

    def __iter__(self) -> Iterator[str]:
        return iter(self.sources)

    def __len__(self) -> int:
        return len(self.sources)


def sources_of(model: Mapping[str, Source]) -> dict[str, Source]:
    """Return the tensors of a model by name, without building the streamed ones."""
    return dict(model.sources if isinstance(model, StreamedModel) else model)


def source_of(model: Model, name: str) -> Source:
    """Return one tensor of a model, without building it if it is streamed."""
    return model.sources[name] if isinstance(model, StreamedModel) else model[name]


def pieces(source: Source) -> Iterator[Tensor]:
    """Yield the elements in row-major order, as flat tensors that must not be changed."""
    count = source.numel()
    read = reader(source)
    for first in range(0, count, PIECE_ELEMENTS):
        yield read(first, min(count, first + PIECE_ELEMENTS))


def split(
    shapes: Mapping[str, tuple[int, ...]], read: Callable[[int, int], Tensor]
) -> StreamedModel:
    """Return the named tensors of a flat float32 vector, of which `read` returns a range."""

    def read_at(offset: int, first: int, last: int) -> Tensor:
        return read(offset + first, offset + last)

    sources = {}
    offset = 0
    for name, shape in shapes.items():
        sources[name] = StreamedTensor(shape, torch.float32, partial(read_at, offset))
        offset += math.prod(shape)
    return StreamedModel(sources)


def converted(source: Source, dtype: torch.dtype) -> Source:
    """Return `source` in another dtype. It follows later changes of `source`."""
    if source.dtype == dtype:
        return source
    read = reader(source)
    return StreamedTensor(tuple(source.shape), dtype, lambda *bounds: read(*bounds).to(dtype))


def widened(model: Model) -> StreamedModel:
    """Return a view of `model` with float32 in place of half precision."""
    sources = sources_of(model).items()
    return StreamedModel(
        {name: converted(source, working_dtype(source.dtype)) for name, source in sources}
    )


def copy_into(target: Tensor, source: Source) -> Tensor:
    """Overwrite `target`, which may have another dtype and device, and return it."""
    if isinstance(source, Tensor):
        return target.copy_(source)
    if not target.is_contiguous() or target.shape != source.shape:
        return target.copy_(source.read(0, source.numel()).view(source.shape))
    flat = target.view(-1)
    first = 0
    for piece in pieces(source):
        flat[first : first + len(piece)].copy_(piece)
        first += len(piece)
    return target


def copy_to_cpu(model: Mapping[str, Source]) -> State:
    """Return a whole copy of `model` in the CPU's memory."""
    return {
        name: copy_into(torch.empty(source.shape, dtype=source.dtype, device="cpu"), source)
        for name, source in sources_of(model).items()
    }


def is_finite(model: Model) -> bool:
    """Return True if all values are finite."""
    return all(
        bool(torch.stack(piece.aminmax()).isfinite().all())
        for source in sources_of(model).values()
        if source.dtype.is_floating_point
        for piece in pieces(source)
    )


def are_equal(model: Model, other: Model) -> bool:
    """Return True if `other` has the values of `model`. Their names and shapes must match."""
    others = sources_of(other)
    return all(
        torch.equal(piece, other_piece.to(piece.device))
        for name, source in sources_of(model).items()
        for piece, other_piece in zip(pieces(source), pieces(others[name]), strict=True)
    )


def check_streamed(schema: Schema, model: Model) -> None:
    """Like `tensors.check`, but piece by piece."""
    check_names(schema, model)
    for spec in schema.tensors:
        source = source_of(model, spec.name)
        check_source(spec, source)
        for piece in pieces(source):
            check_values(spec, piece)


def check_source(spec: TensorSpec, source: Source) -> None:
    """Like `tensors.check_form`. Reads no element."""
    if isinstance(source, StreamedTensor):
        source = torch.empty((), dtype=source.dtype, device="cpu").expand(source.shape)
    check_form(spec, source)


def reader(source: Source) -> Callable[[int, int], Tensor]:
    """Return a function like `StreamedTensor.read`."""
    if isinstance(source, StreamedTensor):
        return source.read
    return partial(_read_range, source.detach())


def _read_range(value: Tensor, first: int, last: int) -> Tensor:
    if value.is_contiguous():
        return value.view(-1)[first:last]
    row = value[0].numel()  # Only the rows in the range are copied.
    rows = value[first // row : -(-last // row)]
    return rows.reshape(-1)[first % row : first % row + last - first]
