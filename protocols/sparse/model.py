"""A torch model that trains locally, and publishes its difference from the shared model.

::

    shared = float32(base) + float32(sum) * 2^-24

The shared model is a function of the set of entries, and has the same bits on all nodes. It is the
model to evaluate and to save. The local model is private to the node, and its optimizer is unaware
of arriving entries. Floats determine only the contents of an author's entries, never how they are
summed.

A released change leaves the local progress, and only the rest remains. So nothing is learned twice,
and late updates don't pile up. `outer_step` decides how much is released.

Sources: ALGORITHM.md; Sarfi et al. 2025 (SparseLoCo), arXiv 2508.15706.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager
from dataclasses import dataclass
from hashlib import sha256

import torch
from torch import Tensor, nn

from p2pnode.protocols.encoding.tensors import blocks
from p2pnode.protocols.sparse.code import SLICE, SparseCode, UpdateHeader
from p2pnode.protocols.sparse.decoding import decode
from p2pnode.protocols.sparse.selection import ENTRIES_AT_ONCE, encode
from p2pnode.protocols.spsa.entry_sum import STATE_BYTES, EntrySum
from p2pnode.protocols.spsa.parameters import trainable
from p2pnode.protocols.spsa.sums import Sums
from p2pnode.protocols.wire.entries import EntryRange
from p2pnode.protocols.wire.identity import LogId, PeerId, author_of

UNIT = 2.0**-24
# The largest magnitude in a peer's sum. It takes millions of entries in one direction to get there,
# and billions more to overflow an int64.
SUM_MAX = 1 << 48
# The work that is kept at an adoption is limited to what this many entries can change in one
# parameter, so that a forged sum cannot leave huge values in the local model. Not tuned.
KEPT_ENTRIES_MAX = 16

PROBES_MAX = 1 << 16  # Norms and cosines are estimated from at most this many parameters.


@dataclass(frozen=True, slots=True, kw_only=True)
class Portion:
    """How much of its local progress an author publishes; see `outer_step`.

    Attributes:
        release: The fraction of the progress that leaves the local model, at the chosen indices.
        share: The shared model moves by this multiple of what is released.
    """

    release: float = 1.0
    share: float = 1.0


@dataclass(slots=True, eq=False)
class Exclusion:
    """Members whose later updates are kept out of the local model. The sum still holds them.

    Attributes:
        members: For each member, how many entries of its logs had been applied before.
        total: The sum of their later entries, as a flat int64 vector. Floats would let a huge sum
            drown the other members' updates in rounding errors.
        is_shown: True if those still count for `shared_parameters`.
    """

    members: dict[PeerId, dict[LogId, int]]
    total: Tensor
    is_shown: bool = False

    @property
    def change(self) -> Tensor:
        """What their later entries would add to the parameters."""
        return self.total.to(torch.float32).mul_(UNIT)


class SparseModel(EntrySum):
    """The local model, the sum of entries and the initial weights of one node. Not thread-safe.

    Args:
        model: Its current weights become the base. Its trainable parameters become views of
            `local`.
        log: The log to which this node's entries belong.
        byzantine_max: See `SparseCode`.

    Raises:
        ValueError: The model has no trainable parameters, or they are not float32.
    """

    unit = UNIT

    def __init__(self, model: nn.Module, log: LogId, byzantine_max: int = 0) -> None:
        self.live = trainable(model)
        if not self.live:
            raise ValueError("the model has no parameters to train")
        if other := next(
            (name for name, value in self.live.items() if value.dtype != torch.float32), None
        ):
            raise ValueError(
                f"'{other}' is {self.live[other].dtype}; sparse updates are of float32 parameters"
            )
        parameters = sum(value.numel() for value in self.live.values())
        self.code = SparseCode(parameters, byzantine_max)
        super().__init__(self.code.entry_bytes)
        self.model = model
        self.log = log
        self.device = next(iter(self.live.values())).device
        # The last update's largest value before clipping, relative to `code.value_max`.
        self.excess = 0.0
        self.sums = Sums(self.code.parameters, self.device)
        self.local = torch.cat([value.reshape(-1) for value in self.live.values()])
        self.base = self.local.clone()
        # An odd stride does not hit the same few columns of each matrix.
        stride = (parameters // PROBES_MAX + 1) | 1
        self.probes = torch.arange(0, parameters, stride, device=self.device)
        self.exclusions: list[Exclusion] = []
        self.jumps = 0  # Counts the changes of the local model by `include` and `jump_to`.
        self.on_update: Callable[[EntryRange, Tensor, Tensor], None] = (
            lambda entries, indices, changes: None
        )
        self._share_memory(model)

    def _share_memory(self, model: nn.Module) -> None:
        """Make each parameter, including tied ones, a view of `local`."""
        offset = 0
        views: dict[int, Tensor] = {}
        for name, value in self.live.items():
            view = self.local[offset : offset + value.numel()].view(value.shape)
            views[value.data_ptr()] = view
            self.live[name] = view
            offset += value.numel()
        for parameter in model.parameters():
            if parameter.requires_grad and parameter.numel():
                parameter.data = views[parameter.data_ptr()]

    @property
    def digest(self) -> bytes:
        """Hash of the sum (16 bytes)."""
        return sha256(b"p2pnode/1 sparse" + self.sums.digest()).digest()[:STATE_BYTES]

    def shared_parameters(self, first: int = 0, last: int | None = None) -> Tensor:
        """Return a range of the flat shared model, without the updates of ignored members."""
        hidden = [exclusion for exclusion in self.exclusions if not exclusion.is_shown]
        return self._parameters(slice(first, last), hidden)

    def applied_parameters(self, first: int = 0, last: int | None = None) -> Tensor:
        """Return a range of the flat model with just those updates that the local model has."""
        return self._parameters(slice(first, last), self.exclusions)

    def unfiltered_parameters(self, first: int = 0, last: int | None = None) -> Tensor:
        """Return a range of the flat shared model with all updates. It is the same on all nodes."""
        return self._parameters(slice(first, last), ())

    def _parameters(self, where: slice | Tensor, without: Sequence[Exclusion]) -> Tensor:
        values = self.sums.values[where]
        for exclusion in without:
            values = values - exclusion.total[where]
        return values.to(torch.float32).mul_(UNIT).add_(self.base[where])

    def parameters_of(self, values: Tensor) -> Tensor:
        """Return the flat model that an integer sum stands for."""
        return values.to(self.device, torch.float32).mul_(UNIT).add_(self.base)

    def applied_at(self, indices: Tensor) -> Tensor:
        """Return the values of `applied_parameters` at these indices."""
        return self._parameters(indices, self.exclusions)

    def local_progress(self, indices: Tensor) -> Tensor:
        """Return the part of the local model that is not published yet, at these indices."""
        return self.local[indices] - self.applied_at(indices)

    def estimate_distances(self) -> tuple[float, float]:
        """Return the norms of the local progress, and of all change since the initial weights."""
        local = self.local[self.probes]
        scale = math.sqrt(len(self.local) / len(self.probes))
        progress = (local - self.applied_at(self.probes)).norm()
        learned = (local - self.base[self.probes]).norm()
        return scale * float(progress), scale * float(learned)

    def sum_of(self, spans: Sequence[EntryRange]) -> Tensor:
        """Return what some entries would add to the parameters, without adding them."""
        total = torch.zeros_like(self.local)
        for span in spans:
            indices, values = self._decode(span)
            total.index_add_(0, indices, values.float())
            self.beat()
        return total.mul_(UNIT)

    @property
    def excluded(self) -> set[PeerId]:
        """The members of all exclusions."""
        return {member for exclusion in self.exclusions for member in exclusion.members}

    def exclude(self, members: Iterable[PeerId], *, is_shown: bool = False) -> Exclusion:
        """Keep further updates of `members`, who are in no exclusion yet, out of the local
        model.
        """
        exclusion = Exclusion({}, torch.zeros_like(self.local, dtype=torch.int64), is_shown)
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
        self.local.add_(exclusion.change)
        self.exclusions.remove(exclusion)
        self.jumps += 1

    def jump_to(self, parameters: Tensor) -> None:
        """Replace the local model. The difference becomes local progress."""
        if parameters is not self.local:
            self.local.copy_(parameters)
            self.jumps += 1

    def isolate(self) -> None:
        """Make `shared_parameters` equal the local model. There must be exactly one exclusion.

        None of its members' entries count as applied from now on, so a retraction of any of them
        leaves the local model unchanged.
        """
        [exclusion] = self.exclusions
        exclusion.members = {member: {} for member in exclusion.members}
        own_sum = (self.local - self.base).div_(UNIT).round_().clamp_(-SUM_MAX, SUM_MAX)
        exclusion.total = own_sum.to(torch.int64).neg_().add_(self.sums.values)

    @property
    def is_finite(self) -> bool:
        """Return True if every parameter of the local model is a finite number."""
        return bool(torch.stack(self.local.aminmax()).isfinite().all())

    def materialize(self) -> None:
        """Reset the local model to the shared model, discarding local progress."""
        for first in range(0, len(self.local), SLICE):
            self.local[first : first + SLICE] = self.applied_parameters(first, first + SLICE)

    @contextmanager
    def shown(self, values: Tensor | None = None) -> Iterator[None]:
        """Temporarily load the shared model, or `values`, into the module.

        Inside the context, `values` holds the local model.
        """
        other = self.shared_parameters() if values is None else values
        if other is self.local:
            yield
            return
        self._swap(other)
        try:
            yield
        finally:
            self._swap(other)

    def showing_sum(self, values: Tensor) -> AbstractContextManager[None]:
        """Temporarily load the model that a sum stands for into the module."""
        return self.shown(self.parameters_of(values))

    def _swap(self, other: Tensor) -> None:
        """Exchange the values of the local model and `other`, without a third copy."""
        for local_block, other_block in zip(blocks(self.local), blocks(other), strict=True):
            before = local_block.clone()
            local_block.copy_(other_block)
            other_block.copy_(before)

    def can_hold(self, values: Tensor) -> bool:
        """Return True if a peer's sum is in range."""
        lowest, highest = values.aminmax()
        return int(lowest) >= -SUM_MAX and int(highest) <= SUM_MAX

    def replace_sum(
        self, counts: Mapping[LogId, int], values: Tensor | None, keep: float = 0.0
    ) -> None:
        """Replace the sum, and preserve local progress.

        With an exclusion, the whole local model is preserved instead, because its updates cannot
        be taken out of the new sum. There must be at most one.

        Args:
            counts: The entry counts of the new sum.
            values: The new sum, or None for zero.
            keep: This fraction of the previous shared model minus the new shared model is added to
                the local progress.
        """
        if self.exclusions:
            self.load_sum(counts, values)
            self.isolate()
            return
        previous = self.shared_parameters()
        self.load_sum(counts, values)
        shared = self.shared_parameters()
        self.local.sub_(previous).add_(shared)
        limit = KEPT_ENTRIES_MAX * self.code.value_max * UNIT
        self.local.add_(previous.sub_(shared).mul_(keep).clamp_(-limit, limit))

    def _change(self, spans: Sequence[EntryRange], sign: int) -> None:
        for span in spans:
            indices, values = self._decode(span)
            changes = values.float() * (sign * UNIT)  # The default dtype is the user's to change.
            if sign > 0:
                self.on_update(span, indices, changes)
            self.sums.reserve(self.code.change_max(len(span.codes) // self.width))
            self.sums.values.index_add_(0, indices, (values * sign).to(self.sums.values.dtype))
            applied = len(indices)
            for exclusion in self.exclusions:
                if (counts := exclusion.members.get(author_of(span.log))) is not None:
                    entries = max(0, counts.get(span.log, 0) - span.first)
                    applied = self.code.count_values(span.codes[: entries * self.width])
                    exclusion.total.index_add_(0, indices[applied:], sign * values[applied:].long())
            self.local.index_add_(0, indices[:applied], changes[:applied])
            self.beat()

    def _decode(self, span: EntryRange) -> tuple[Tensor, Tensor]:
        """Return the indices and the integer changes of a range of entries."""
        return decode(self.code, span.codes, span.first, self.device)

    def publish(
        self, first: int, count: int, header: UpdateHeader, portion: Portion, size_max: int = 0
    ) -> EntryRange:
        """Encode the largest local changes in some slices as entries, and add them to the sum.

        Args:
            first: The step of the first entry, which selects its slice.
            count: Number of entries.
            header: States the density.
            portion: How much of the changes is published.
            size_max: Each entry is scaled down to this size. 0 means no limit.
        """
        slices = self.code.slices
        parts = []
        step = first
        self.excess = 0.0
        while step < first + count:
            # The last slice overlaps the one before it, so it is encoded on its own.
            adjacent = max(1, slices - 1 - step % slices)
            entries = min(first + count - step, adjacent, ENTRIES_AT_ONCE)
            parts.append(self._publish_adjacent(step, entries, header, portion, size_max))
            step += entries
        return EntryRange(self.log, first, b"".join(parts))

    def _publish_adjacent(
        self, step: int, count: int, header: UpdateHeader, portion: Portion, size_max: int
    ) -> bytes:
        code = self.code
        first = code.slice_of(step)[0]
        last = first + count * code.length
        progress = self.local[first:last] - self.applied_parameters(first, last)
        scale = portion.release * portion.share / UNIT
        encoded = encode(code, header, progress, scale=scale, size_max=size_max)
        self.excess = max(self.excess, encoded.excess)
        self.add(EntryRange(self.log, step, encoded.codes))
        # What was not released remains local progress.
        released = encoded.values.float() * (-UNIT / portion.share)
        self.local[first:last].index_add_(0, encoded.indices, released)
        return encoded.codes
