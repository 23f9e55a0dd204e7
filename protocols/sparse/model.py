"""A torch model that trains locally, and publishes its difference from the shared model.

::

    shared = float32(base) + float32(sum) * 2^-24

The shared model is a function of the set of entries, and has the same bits on all nodes. It is the
model to evaluate and to save. The local model differs on each node, and its optimizer is unaware
of arriving entries. Floats determine only the contents of an author's entries, never how they are
summed.

*Local progress* is the local model minus the shared model. Publishing *releases* a part of it: that
part is subtracted from the progress, scaled, and added to the sum. So nothing is published twice,
and late updates don't pile up. `outer_step` decides how much is released.

An update has one ledger *entry* per *slice*, a contiguous range of the flat parameters. An entry's
*log position*, its index in its author's log, selects the slice.

An update is published in *fragments*, at different times in a round, so that a large model is never
copied as a whole. A small model has one fragment. It is *resident*: all of it can be read at any
time, so measurements of it are exact instead of estimated from *probes*.

Sources: ALGORITHM.md; Sarfi et al. 2025 (SparseLoCo), arXiv 2508.15706; Douillard et al. 2025
(Streaming DiLoCo), arXiv 2501.18512.
"""

from __future__ import annotations

import math
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager
from dataclasses import dataclass
from functools import partial
from hashlib import sha256
from itertools import accumulate, pairwise

import torch
from torch import Tensor
from torch.nn.functional import pad

from p2pnode.protocols.encoding.streamed import StreamedModel, split
from p2pnode.protocols.encoding.tensors import Model
from p2pnode.protocols.sparse.code import BLOCK, SparseCode, UpdateHeader
from p2pnode.protocols.sparse.decoding import decode
from p2pnode.protocols.sparse.pace import FRAGMENTS, SMALL_PARAMETERS_MAX
from p2pnode.protocols.sparse.scales import Growth, Scale, largest_shift
from p2pnode.protocols.sparse.selection import ENTRIES_AT_ONCE, encode_scaled, needed_scales
from p2pnode.protocols.spsa.entry_sum import STATE_BYTES, EntrySum
from p2pnode.protocols.spsa.sums import Sums
from p2pnode.protocols.wire.entries import FORGOTTEN_LOGS, EntryRange
from p2pnode.protocols.wire.identity import LogId, PeerId, author_of

UNIT = 2.0**-24
# The largest magnitude in a peer's sum. It stands for a change of 4e9, and leaves room for tens of
# thousands of the largest entries before an int64 wraps.
SUM_MAX = 1 << 56
# `replace_sum` keeps part of the old model as local progress. It is clipped to what this many
# entries can change in a parameter, so that a forged sum cannot leave huge values. Not tuned.
KEPT_ENTRIES_MAX = 16

PROBES_MAX = 1 << 16  # Norms and cosines are estimated from at most this many parameters.
BLOCKS_AT_ONCE = 128  # Quantized together by `remember`: 2 MB of float32.
ALL = slice(None)


@dataclass(frozen=True, slots=True, kw_only=True)
class Portion:
    """How much of its local progress an author publishes; see `outer_step`.

    Attributes:
        release: The fraction of the progress that leaves the local model, at the chosen indices.
        share: The shared model moves by this multiple of what is released.
    """

    release: float = 1.0
    share: float = 1.0


@dataclass(frozen=True, slots=True)
class Positions:
    """The parameters that some entries change.

    Attributes:
        indices: Flat indices, strictly ascending.
        first: Inclusive lower bound of `indices`. Storing the bounds avoids a GPU synchronization.
        last: Exclusive upper bound of `indices`.
    """

    indices: Tensor
    first: int
    last: int


@dataclass(slots=True, eq=False)
class Exclusion:
    """Members whose new updates are kept out of the local model, but still enter the sum.

    Attributes:
        members: For each member, the entry count of each of its logs when it was excluded.
        total: The sum of their entries since the exclusion began, as a flat int64 vector. Floats
            would let a huge sum drown the other members' updates in rounding errors.
        is_shown: True if `shared_parameters` still includes the excluded entries.
    """

    members: dict[PeerId, dict[LogId, int]]
    total: Tensor
    is_shown: bool = False

    @property
    def change(self) -> Tensor:
        """What the excluded entries would add to the parameters."""
        return self.total.to(torch.float32).mul_(UNIT)


class SparseModel(EntrySum, ABC):
    """The sum of entries and the initial weights of one node. Not thread-safe.

    A subclass gives access to the local model. All vectors are flat and float32, and hold the
    tensors of `shapes` in that order.

    Args:
        base: The initial weights. They are not copied, and all work is done on their device.
        shapes: The shape of each trainable parameter.
        log: The log to which this node's entries belong.

    Attributes:
        fragments: The number of parts in which an update is published.
        resident: The number of parameters that are always at hand: all of them, or none.
        probes: Ascending indices of the parameters from which norms and cosines are estimated.
        is_clipped: True if the last entries lacked the scale to carry all of their changes.
        on_update: Called before a range of entries is added, with its changes and the local
            progress at the same indices. Unless the model is resident, these are only the probes.
        on_applied: Called with the changes of new entries, once they are in the local model. That
            includes this node's own.
        ranges: The start and end of each parameter in the flat model.
        short_lived_dtype: For vectors that last a few rounds. It saves memory in a large model.
    """

    unit = UNIT

    def __init__(self, base: Tensor, shapes: Mapping[str, torch.Size], log: LogId) -> None:
        parameters = len(base)
        self.code = SparseCode(parameters)
        super().__init__(self.code.entry_bytes)
        self.base = base
        self.shapes = dict(shapes)
        self.log = log
        self.device = base.device
        self.fragments = 1 if parameters <= SMALL_PARAMETERS_MAX else FRAGMENTS
        self.resident = parameters if self.fragments == 1 else 0
        self.is_clipped = False
        self._offsets = [0, *accumulate(shape.numel() for shape in shapes.values())]
        self.ranges = dict(zip(shapes, pairwise(self._offsets), strict=True))
        self.short_lived_dtype = torch.float32 if self.resident else torch.bfloat16
        self._growth = Growth()
        self._growth_at = (log, 0)  # The log and the position to which it applies.
        self.sums = Sums(parameters, self.device)
        # An odd stride does not hit the same few columns of each matrix.
        self.probe_stride = (parameters // PROBES_MAX + 1) | 1
        self.probes = torch.arange(0, parameters, self.probe_stride, device=self.device)
        self.exclusions: list[Exclusion] = []
        self.jumps = 0  # Counts the changes of the local model by `include` and `jump_to`.
        self.on_update: Callable[[EntryRange, Tensor, Tensor], None] | None = None
        self.on_applied: Callable[[EntryRange, Positions, Tensor], None] | None = None

    # The local model

    @abstractmethod
    def local_parameters(self, first: int = 0, last: int | None = None) -> Tensor:
        """Return a view of a range of the local model. Don't modify it.

        The view reflects changes to the local model until another range is requested.
        """

    @abstractmethod
    def local_probes(self, which: slice = ALL) -> Tensor:
        """Return a copy of the local model's values at `probes[which]`."""

    @property
    @abstractmethod
    def is_finite(self) -> bool:
        """True if no parameter of the local model is known to be infinite or NaN."""

    @abstractmethod
    def materialize(self) -> None:
        """Reset the local model to `applied_parameters`, discarding local progress."""

    @abstractmethod
    def restart_at(self, first: int, start: Tensor, residual: Tensor) -> None:
        """Make training continue from `start`, in a range that has just been published.

        The local model becomes `start + residual`, but gradients are computed without the residual.
        """

    @abstractmethod
    def release_residual(self) -> None:
        """Make training continue from the whole local model again."""

    @abstractmethod
    def _add_to_local(self, positions: Positions, *changes: Tensor) -> None:
        """Add each of `changes` to the local model."""

    @abstractmethod
    def _changing_local(self) -> AbstractContextManager[Tensor]:
        """Return a context in which the whole local model may be changed in place."""

    # The shared model

    @property
    def is_alone(self) -> bool:
        """True if this node has published all entries so far. It is thread-safe."""
        authors = {author_of(log) for log in list(self.counts) if log != FORGOTTEN_LOGS}
        return authors <= {author_of(self.log)}

    @property
    def digest(self) -> bytes:
        """Hash of the sum (16 bytes)."""
        return sha256(b"p2pnode/1 sparse" + self.sums.digest()).digest()[:STATE_BYTES]

    def shared_parameters(self, first: int = 0, last: int | None = None) -> Tensor:
        """Return a range of the flat shared model, without the updates of ignored members."""
        hidden = [exclusion for exclusion in self.exclusions if not exclusion.is_shown]
        return self._parameters(slice(first, last), hidden)

    def applied_parameters(self, first: int = 0, last: int | None = None) -> Tensor:
        """Return a range of the flat model with only the updates that the local model has."""
        return self._parameters(slice(first, last), self.exclusions)

    def unfiltered_parameters(self, first: int = 0, last: int | None = None) -> Tensor:
        """Return a range of the flat shared model with all updates. It is the same on all nodes."""
        return self._parameters(slice(first, last), ())

    def _parameters(self, where: slice, without: Sequence[Exclusion]) -> Tensor:
        values = self.sums.values[where]
        for exclusion in without:
            values = values - exclusion.total[where]
        return values.to(torch.float32).mul_(UNIT).add_(self.base[where])

    def parameters_of(self, values: Tensor) -> Tensor:
        """Return the flat model that an integer sum stands for."""
        return values.to(self.device, torch.float32).mul_(UNIT).add_(self.base)

    def weights_of(self, values: Tensor) -> Model:
        def read(first: int, last: int) -> Tensor:
            change = values[first:last].to(self.device, torch.float32).mul_(UNIT)
            return change.add_(self.base[first:last])

        return self.view(read)

    def view(self, read: Callable[[int, int], Tensor]) -> StreamedModel:
        """Return the named tensors of a flat model, which `read` computes in ranges."""
        return split({name: tuple(shape) for name, shape in self.shapes.items()}, read)

    def applied_at(self, indices: Tensor) -> Tensor:
        """Return the values of `applied_parameters` at these indices."""
        values = self.sums.values.index_select(0, indices)  # Much faster than `values[indices]`.
        for exclusion in self.exclusions:
            values = values - exclusion.total.index_select(0, indices)
        return values.to(torch.float32).mul_(UNIT).add_(self.base.index_select(0, indices))

    def probed_progress(self) -> Tensor:
        """Return the part of the local model that is not published yet, at `probes`."""
        return self.local_probes() - self.applied_at(self.probes)

    def estimate_distances(self) -> tuple[float, float]:
        """Return the norms of the local progress, and of all change since the initial weights."""
        scale = math.sqrt(len(self.base) / len(self.probes))
        progress = self.probed_progress().norm()
        learned = (self.local_probes() - self.base[self.probes]).norm()
        return scale * float(progress), scale * float(learned)

    def distances(self) -> tuple[float, float]:
        """Like `estimate_distances`, but exact if the model is resident."""
        if not self.resident:
            return self.estimate_distances()
        local = self.local_parameters()
        return float(local.dist(self.applied_parameters())), float(local.dist(self.base))

    def remember(self) -> Callable[[], Tensor]:
        """Return a function that gives the local model as it is now.

        A large model is approximated in a quarter of the memory: without the local progress, and
        with its change since the initial weights in 8 bits, which is within about 1%.
        """
        if self.resident:
            parameters = self.local_parameters().clone()
            return lambda: parameters
        totals = [exclusion.total for exclusion in self.exclusions]
        return partial(self._approximate_parameters, *_quantize(self.sums.values, without=totals))

    def _approximate_parameters(self, levels: Tensor, scales: Tensor) -> Tensor:
        values = levels.float().mul_(scales).view(-1)[: len(self.base)]
        return values.mul_(UNIT).add_(self.base)

    def sum_of(self, spans: Sequence[EntryRange]) -> Tensor:
        """Return what some entries would add to the parameters, without adding them."""
        total = torch.zeros_like(self.base)
        for span in spans:
            for run in self._runs(span):
                indices, values = self._decode(run)
                total.index_add_(0, indices, values.float())
            self.beat()
        return total.mul_(UNIT)

    # Exclusions

    @property
    def excluded(self) -> set[PeerId]:
        """The members of all exclusions."""
        return {member for exclusion in self.exclusions for member in exclusion.members}

    def exclude(self, members: Iterable[PeerId], *, is_shown: bool = False) -> Exclusion:
        """Keep further updates of `members`, who are in no exclusion yet, out of the local
        model.
        """
        exclusion = Exclusion({}, torch.zeros_like(self.base, dtype=torch.int64), is_shown)
        self.extend_exclusion(exclusion, members)
        self.exclusions.append(exclusion)
        return exclusion

    def extend_exclusion(self, exclusion: Exclusion, members: Iterable[PeerId]) -> None:
        """Add members to an exclusion, from their next entries on."""
        for member in members:
            exclusion.members[member] = {
                log: count for log, count in self.counts.items() if author_of(log) == member
            }

    def merge_exclusions(self, exclusion: Exclusion, *, into: Exclusion) -> None:
        """Move the members and updates of one exclusion to another."""
        into.members |= exclusion.members
        into.total.add_(exclusion.total)
        self.exclusions.remove(exclusion)

    def count_excluded(self, exclusion: Exclusion) -> int:
        """Return the number of entries that an exclusion holds."""
        return sum(
            max(0, count - applied.get(log, 0))
            for log, count in self.counts.items()
            if (applied := exclusion.members.get(author_of(log))) is not None
        )

    def include(self, exclusion: Exclusion) -> None:
        """End an exclusion: apply its updates, and keep the local progress."""
        with self._changing_local() as local:
            local.add_(exclusion.change)
        self.exclusions.remove(exclusion)
        self.jumps += 1

    def jump_to(self, parameters: Tensor) -> None:
        """Replace the local model. The difference becomes local progress."""
        with self._changing_local() as local:
            local.copy_(parameters)
        self.jumps += 1

    def isolate(self) -> None:
        """Make `shared_parameters` equal the local model. There must be exactly one exclusion.

        None of its members' entries count as applied from now on, so removing any of them from the
        sum leaves the local model unchanged.
        """
        [exclusion] = self.exclusions
        own_sum = (self.local_parameters() - self.base).div_(UNIT).round_()
        own_sum.clamp_(-SUM_MAX, SUM_MAX)
        exclusion.members = {member: {} for member in exclusion.members}
        exclusion.total = own_sum.to(torch.int64).neg_().add_(self.sums.values)

    # Changes of the sum

    def can_hold(self, values: Tensor) -> bool:
        """Return True if a peer's sum is in range."""
        lowest, highest = values.aminmax()
        return int(lowest) >= -SUM_MAX and int(highest) <= SUM_MAX

    def replace_sum(
        self, counts: Mapping[LogId, int], values: Tensor | None, keep: float = 0.0
    ) -> None:
        """Replace the sum, and preserve local progress.

        With an exclusion, the whole local model is preserved instead, because the excluded updates
        cannot be separated from the new sum. There must be at most one exclusion.

        Args:
            counts: The entry counts of the new sum.
            values: The new sum, or None for zero.
            keep: This fraction of the previous shared model minus the new shared model is added to
                the local progress.
        """
        with self._changing_local() as local:
            if self.exclusions:
                self.load_sum(counts, values)
                self.isolate()
                return
            previous = self.shared_parameters()
            self.load_sum(counts, values)
            shared = self.shared_parameters()
            local.sub_(previous).add_(shared)
            limit = KEPT_ENTRIES_MAX * (self.code.value_max << self._growth.previous) * UNIT
            local.add_(previous.sub_(shared).mul_(keep).clamp_(-limit, limit))

    def add_sum(self, values: Tensor, counts: Mapping[LogId, int]) -> None:
        """Add the flat int64 sum of the entries that extend some logs to `counts`.

        This is for a simulator that decodes each entry once for all nodes. It calls no callback.
        """
        assert not self.exclusions, "a sum cannot be separated by author"
        self.sums.reserve(int(values.abs().max()))
        self.sums.values.add_(values.to(self.sums.values.dtype))
        self.counts.update(counts)
        indices = values.nonzero().view(-1)
        if len(indices):
            self._add_to_local(Positions(indices, 0, len(values)), values[indices].float() * UNIT)

    def _add_values(self, spans: Sequence[EntryRange]) -> None:
        for span in spans:
            for run in self._runs(span):
                self._add_run(run)
            self.beat()

    def _add_run(self, run: EntryRange) -> None:
        indices, values = self._decode(run)
        count = len(run.codes) // self.width
        first = self.code.slice_of(run.first)[0]
        last = first + count * self.code.length
        changes = values.float().mul_(UNIT)  # The default dtype is the user's to change.
        if self.on_update is not None:
            positions = Positions(indices, first, last)
            self.on_update(run, *self._compare_with_progress(positions, changes))
        self._add_to_sum(indices, values, run.codes)
        applied = len(indices)
        for exclusion in self.exclusions:
            if (counts := exclusion.members.get(author_of(run.log))) is not None:
                entries = max(0, counts.get(run.log, 0) - run.first)
                applied = self.code.count_values(run.codes[: entries * self.width])
                exclusion.total.index_add_(0, indices[applied:], values[applied:].long())
        if applied:
            positions = Positions(indices[:applied], first, last)
            self._add_to_local(positions, changes[:applied])
            if self.on_applied is not None:
                self.on_applied(run, positions, changes[:applied])

    def _add_to_sum(self, indices: Tensor, values: Tensor, codes: bytes) -> None:
        change_max = self.code.change_max(len(codes) // self.width)
        self.sums.reserve(change_max << self.code.largest_shift(codes))
        self.sums.values.index_add_(0, indices, values.to(self.sums.values.dtype))

    def _runs(self, span: EntryRange) -> Iterator[EntryRange]:
        """Split a range into the parts that are decoded together."""
        for log_position, count in self._adjacent(span.first, len(span.codes) // self.width):
            start = (log_position - span.first) * self.width
            yield EntryRange(span.log, log_position, span.codes[start : start + count * self.width])

    def _adjacent(self, first: int, count: int) -> Iterator[tuple[int, int]]:
        """Yield the first log position and length of each group of entries with adjacent slices."""
        slices = self.code.slices
        log_position = first
        while log_position < first + count:
            # The last slice overlaps the one before it, so it forms a group of its own.
            adjacent = max(1, slices - 1 - log_position % slices)
            entries = min(first + count - log_position, adjacent, ENTRIES_AT_ONCE)
            yield log_position, entries
            log_position += entries

    def _compare_with_progress(
        self, positions: Positions, changes: Tensor
    ) -> tuple[Tensor, Tensor]:
        """Return the arguments of `on_update`."""
        if self.resident:
            indices = positions.indices
            local = self.local_parameters().index_select(0, indices)
            return changes, local.sub_(self.applied_at(indices))
        which, probed = self._at_probes(positions, changes)
        progress = self.local_probes(which) - self.applied_at(self.probes[which])
        return probed, progress.where(probed != 0, 0.0)

    def _at_probes(self, positions: Positions, changes: Tensor) -> tuple[slice, Tensor]:
        """Return the probes within strictly ascending positions, and the change of each."""
        stride = self.probe_stride
        which = slice(-(-positions.first // stride), -(-positions.last // stride))
        probes = self.probes[which]
        nearest = torch.searchsorted(positions.indices, probes).clamp_(max=len(changes) - 1)
        return which, changes[nearest].where(positions.indices[nearest] == probes, 0.0)

    def _decode(self, span: EntryRange) -> tuple[Tensor, Tensor]:
        """Return the indices and the integer changes of a range of entries."""
        return decode(self.code, span.codes, span.first, self.device)

    def publish(self, first: int, count: int, header: UpdateHeader, portion: Portion) -> EntryRange:
        """Encode the largest local changes in some slices as entries, and add them to the sum.

        Args:
            first: The log position of the first entry, which selects its slice.
            count: Number of entries.
            header: States the compression ratio.
            portion: How much of the changes is published.

        Raises:
            ValueError: `first` is not the next position of this node's log.
        """
        if first != self.counts.get(self.log, 0):
            raise ValueError(f"entry {first} is not the next one of this node's log")
        code = self.code
        parts = []
        self.is_clipped = False
        if self._growth_at != (self.log, first):  # Starting small is always allowed.
            self._growth = Growth()
        self._growth_at = (self.log, first + count)
        log_position = first
        while log_position < first + count:
            # The local model is read once for each pass over the parameters.
            entries = min(first + count - log_position, code.slices - log_position % code.slices)
            start = code.slice_of(log_position)[0]
            local = self.local_parameters(start, code.slice_of(log_position + entries - 1)[1])
            for group_position, adjacent in self._adjacent(log_position, entries):
                offset = code.slice_of(group_position)[0] - start
                values = local[offset : offset + adjacent * code.length]
                parts.append(self._publish_adjacent(values, header, portion))
            log_position += entries
        return EntryRange(self.log, first, b"".join(parts))

    def _publish_adjacent(self, local: Tensor, header: UpdateHeader, portion: Portion) -> bytes:
        """Make the log's next entries, from the local model's values in their slices."""
        log_position = self.counts.get(self.log, 0)
        first = self.code.slice_of(log_position)[0]
        last = first + len(local)
        applied = self.applied_parameters(first, last)
        progress = torch.sub(local, applied, out=applied)
        scale = portion.release * portion.share / UNIT
        limit = self.code.value_limit(header.compression_ratio) / scale
        scales = self._choose_scales(progress, first, limit)
        encoded = encode_scaled(self.code, header, progress, scales, scale=scale)

        entries = len(local) // self.code.length
        positions = Positions(encoded.indices + first, first, last)
        self._add_to_sum(positions.indices, encoded.values, encoded.codes)
        ends_update = (log_position + entries) % self.code.slices == 0
        self._growth = self._growth.after(largest_shift(scales), ends_update=ends_update)
        self.counts = self.counts | {self.log: log_position + entries}
        # What was not released remains local progress.
        published = encoded.values.float()
        self._add_to_local(positions, published * UNIT, published * (-UNIT / portion.share))
        if self.on_applied is not None:
            own = EntryRange(self.log, log_position, encoded.codes)
            self.on_applied(own, positions, published * UNIT)
        self.beat()
        return encoded.codes

    def _choose_scales(self, progress: Tensor, first: int, limit: float) -> list[Scale]:
        """Return the scales of the tensors from position `first` on, as far as they may grow."""
        last = first + len(progress)
        starts = [0, *(offset - first for offset in self._offsets if first < offset < last)]
        needed = needed_scales(progress, starts, limit)
        shift_max = self._growth.shift_max
        self.is_clipped |= largest_shift(needed) > shift_max
        return [Scale(start, min(shift, shift_max)) for start, shift in needed]


def _quantize(values: Tensor, *, without: Sequence[Tensor]) -> tuple[Tensor, Tensor]:
    """Round a flat sum, minus `without`, to int8 levels (n, BLOCK) and their scales (n, 1)."""
    count = math.ceil(len(values) / BLOCK)
    levels = values.new_empty((count, BLOCK), dtype=torch.int8)
    scales = values.new_empty((count, 1), dtype=torch.float32)
    for first in range(0, count, BLOCKS_AT_ONCE):
        rows = slice(first, first + BLOCKS_AT_ONCE)
        where = slice(rows.start * BLOCK, rows.stop * BLOCK)
        part = values[where]
        for total in without:
            part = part - total[where]
        padded = pad(part.float(), (0, -len(part) % BLOCK)).view(-1, BLOCK)
        scales[rows] = padded.abs().amax(1, keepdim=True).clamp_(min=1.0) / 127
        levels[rows] = padded.div_(scales[rows]).round_()
    return levels, scales


def check_parameters(dtypes: Mapping[str, torch.dtype]) -> None:
    """Raise `ValueError` unless there are trainable parameters, and all of them are float32."""
    if not dtypes:
        raise ValueError("the model has no parameters to train")
    for name, dtype in dtypes.items():
        if dtype != torch.float32:
            raise ValueError(f"'{name}' is {dtype}; sparse updates require float32 parameters")


def is_finite(values: Tensor) -> bool:
    """Return True if all values are finite. This needs no temporary tensor."""
    return not values.numel() or bool(torch.stack(values.aminmax()).isfinite().all())
