"""The sum of entries, for a local model that consists of a host's parameters.

::

    local model = the host's parameters + what they lack + the residual, while drift is corrected

Between two steps, the parameters are changed in place. They *lack* a change if it came at another
time, or is too small for their precision. So a model usually needs two further copies: the initial
weights and the sum. Outer momentum adds the shared model's recent moves.

Source for the rounding: master weights (Micikevicius et al. 2018, Mixed Precision Training).
"""

from bisect import bisect_left, bisect_right
from collections.abc import Iterator, Mapping
from contextlib import contextmanager

import torch
from torch import Tensor

from p2pnode.learning.changes import Change
from p2pnode.learning.host import Host
from p2pnode.protocols.encoding.streamed import copy_into, sources_of
from p2pnode.protocols.encoding.tensors import Model, State
from p2pnode.protocols.sparse.model import UNIT, SparseModel, check_parameters
from p2pnode.protocols.wire.entries import EntryRange
from p2pnode.protocols.wire.identity import LogId

# `replace_sum` keeps part of the old model as local progress. It is clipped to what this many
# entries can change in a parameter, so that a forged sum cannot leave huge values.
KEPT_ENTRIES_MAX = 32


class LiveModel(SparseModel):
    """A `SparseModel` on the parameters of `host`, whose base is a copy of the `initial` weights.

    Attributes:
        is_attached: False while the host's parameters are going to be replaced, or belong to the
            user. The local model is then the shared model.
        version: Rises whenever the sum changes.

    Raises:
        ValueError: There are no weights, or they are not float32.
    """

    def __init__(self, host: Host, initial: Model, log: LogId) -> None:
        sources = {name: each for name, each in sources_of(initial).items() if each.numel()}
        check_parameters({name: source.dtype for name, source in sources.items()})
        shapes = {name: torch.Size(source.shape) for name, source in sources.items()}
        super().__init__(_flatten(initial, shapes, host.device), shapes, log)
        self.is_attached = False
        self.version = 0
        self._host = host
        self._names = list(shapes)
        self._is_in_place = False
        self._lacking: dict[str, Tensor] = {}  # Flat, for some parameters.
        self._outdated: dict[str, None] = {}  # The parameters that could take some of that.
        self._residual: Tensor | None = None  # See `restart_at`.

    def shared_view(self) -> Model:
        """Return the shared model, which follows later changes of the sum."""
        return self.view(self.shared_parameters)

    @contextmanager
    def between_steps(self) -> Iterator[None]:
        """Allow changes to the host's parameters, which are up to date after this context."""
        self._is_in_place = self._host.adds_at_once
        try:
            yield
        finally:
            self._is_in_place = False
        if not self.is_attached:
            self._host.load(self.shared_view())
            self.attach()
        elif self._outdated:
            self._add_lacking()

    @property
    def is_outdated(self) -> bool:
        """True if the host's parameters wait for `between_steps`."""
        return bool(self._outdated) or not self.is_attached

    def attach(self, local: Tensor | None = None) -> None:
        """Record that the host has loaded the flat `local` model, or else the shared model."""
        self.is_attached = True
        for name, dtype in self._host.half_dtypes.items():
            first, last = self.ranges.get(name, (0, 0))
            values = self.shared_parameters(first, last) if local is None else local[first:last]
            self._lacking[name] = values - values.to(dtype)

    # Reading. The host must not step meanwhile.

    def local_parameters(self, first: int = 0, last: int | None = None) -> Tensor:
        last = len(self.base) if last is None else last
        if not self.is_attached:
            return self.shared_parameters(first, last)
        values = self._read({name: part for name, part, _ in self._pieces(first, last)})
        return values if self._residual is None else values.add_(self._residual[first:last])

    def measure(self) -> None:
        """Add the host's latest steps to `probed_progress`."""
        if not self.is_attached:
            return
        stride = self.probe_stride
        ranges = self.ranges.items()
        local = self._read({name: slice(-at % stride, None, stride) for name, (at, _) in ranges})
        if self._residual is not None:
            local.add_(self._residual[::stride])
        self._progress = local.sub_(self.probed_shared())

    def total(self, first: int, last: int) -> Tensor:
        """Return the sum of a range of the host's parameters, which is finite only if all are."""
        parameters = self._host.parameters()
        pieces = (parameters[name].reshape(-1)[part] for name, part, _ in self._pieces(first, last))
        return torch.stack([each.sum(dtype=torch.float32).to(self.device) for each in pieces]).sum()

    def unrounded(self) -> State:
        """Return the whole local model. Only the parameters that differ from it are copied.

        A large model's residual is left out. It lasts a few rounds, and would cost a whole copy.
        """
        if self._residual is not None and self._residual.dtype == torch.float32:
            return self.split(self.local_parameters())
        parameters = self._host.parameters()
        weights = {name: parameters[name] for name in self.shapes}
        for name in weights.keys() & self._lacking.keys():
            weights[name] = self._lacking[name].view(self.shapes[name]) + weights[name]
        return weights

    def _read(self, parts: Mapping[str, slice]) -> Tensor:
        parameters = self._host.parameters()
        pieces = []
        for name, part in parts.items():
            piece = parameters[name].reshape(-1)[part].to(self.device, torch.float32)
            pieces.append(piece + self._lacking[name][part] if name in self._lacking else piece)
        return torch.cat(pieces)

    # Changes

    def load_sum(self, counts: Mapping[LogId, int], values: Tensor | None) -> None:
        self.version += 1
        super().load_sum(counts, values)

    def _add_to_sum(self, chunk: EntryRange, first: int, values: Tensor) -> Tensor:
        self.version += 1
        return super()._add_to_sum(chunk, first, values)

    def materialize(self) -> None:
        self.is_attached = False
        self._lacking = {}
        self._outdated = {}
        self._residual = None
        self._recent_moves = None
        self._progress.zero_()

    def reset_to(self, weights: Model) -> None:
        """Take `weights` as the local model. Call this between two steps."""
        local = _flatten(weights, self.shapes, self.device)
        self.materialize()
        self._host.load(self.split(local))
        self.attach(local)
        self.measure()

    def restart_at(self, first: int, progress: Tensor, kept: Tensor, residual: Tensor) -> None:
        if not self.is_attached:
            return
        if self._residual is None:
            self._residual = torch.zeros_like(self.base, dtype=self.short_lived_dtype)
        stored = self._residual[first : first + len(progress)]
        change = kept - progress
        self._add_to_local(first, change + stored)  # The host's parameters lack the residual.
        stored.copy_(residual)  # This may round it.
        self._record_progress(first, change.add_(stored))

    def release_residual(self) -> None:
        if self._residual is not None:
            self._add_to_local(0, self._residual)
            self._residual = None

    def replace_sum(self, counts: Mapping[LogId, int], values: Tensor, keep: float = 0.0) -> None:
        """Replace the sum, and preserve local progress.

        Args:
            counts: The entry counts of the new sum.
            values: The new sum.
            keep: This fraction of the previous shared model minus the new shared model is added to
                the local progress.
        """
        if self.is_attached:
            limit = KEPT_ENTRIES_MAX * (self.code.value_max << self._growth.previous) * UNIT
            for position, count in self._chunks(0, self.code.slices):
                first, last = self.code.slice_of(position, count)
                new = values[first:last].to(self.device, torch.int64)
                change = (new - self.sums.values[first:last]).float().mul_(UNIT)
                kept = (change * -keep).clamp_(-limit, limit)
                self._add_to_local(first, change.add_(kept))
                self._record_progress(first, kept)
        self.load_sum(counts, values)

    def _add_to_local(self, first: int, changes: Tensor) -> None:
        if not self.is_attached:
            return
        half_dtypes = self._host.half_dtypes
        at_once = {}
        for name, part, where in self._pieces(first, first + len(changes)):
            change = Change(part.start, changes[where])
            if self._is_in_place and name not in half_dtypes:
                at_once[name] = change
                continue
            if name not in self._lacking:
                self._lacking[name] = self.base.new_zeros(self.shapes[name].numel())
            change.add_to(self._lacking[name])
            self._outdated[name] = None
        if at_once:
            self._host.add(at_once)

    def _add_lacking(self) -> None:
        """What half precision rounds away is kept until it adds up."""
        half_dtypes = self._host.half_dtypes
        parameters = self._host.parameters()
        for name in self._outdated:
            if name in half_dtypes:
                current = parameters[name].reshape(-1).to(self.device)
                values = (current + self._lacking[name]).to(half_dtypes[name]).float().sub_(current)
                self._lacking[name].sub_(values)
            else:
                values = self._lacking.pop(name)
            self._host.add({name: Change(0, values)})
        self._outdated = {}

    def _pieces(self, first: int, last: int) -> Iterator[tuple[str, slice, slice]]:
        """Yield each parameter in a range, with their overlap within it and within the range."""
        offsets = self._offsets
        for index in range(bisect_right(offsets, first) - 1, bisect_left(offsets, last)):
            start = offsets[index]
            lower = max(first, start)
            upper = min(last, offsets[index + 1])
            part = slice(lower - start, upper - start)
            yield self._names[index], part, slice(lower - first, upper - first)


def _flatten(weights: Model, shapes: Mapping[str, torch.Size], device: torch.device) -> Tensor:
    lengths = [shape.numel() for shape in shapes.values()]
    vector = torch.empty(sum(lengths), dtype=torch.float32, device=device)
    sources = sources_of(weights)
    for (name, shape), part in zip(shapes.items(), torch.split(vector, lengths), strict=True):
        copy_into(part.view(shape), sources[name])
    return vector
