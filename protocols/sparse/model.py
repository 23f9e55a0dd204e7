"""A torch model that trains locally, and publishes its difference from the shared model.

::

    shared = float32(base) + float32(sum) * 2^-24

The shared model is a function of the set of entries, and has the same bits on all nodes. It is the
model to evaluate and to save. The local model is private to the node, and its optimizer is unaware
of arriving entries. Floats determine only the contents of an author's entries, never how they are
summed.

A published change becomes part of the shared model, and only the rest remains local progress. So
nothing is learned twice, and late updates don't pile up.

Sources: ALGORITHM.md; Sarfi et al. 2025 (SparseLoCo), arXiv 2508.15706.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager
from hashlib import sha256
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn

from p2pnode.protocols.encoding.tensors import blocks
from p2pnode.protocols.sparse.code import PLACE, SLICE, SparseCode, UpdateHeader
from p2pnode.protocols.spsa.codes import Integers
from p2pnode.protocols.spsa.entry_sum import STATE_BYTES, EntrySum
from p2pnode.protocols.spsa.parameters import trainable
from p2pnode.protocols.spsa.sums import Sums
from p2pnode.protocols.wire.entries import EntryRange
from p2pnode.protocols.wire.identity import LogId, PeerId, author_of

UNIT = 2.0**-24
# Each of N authors publishes 2/N of its progress, or 1/(2 sqrt(N)) if N is above 16. Measured in
# docs/figures/sparse-updates.md.
AUTHORS_SHARE = 2
# Does not apply to a single author. At a high learning rate, four nodes that published all of their
# progress reached 0.61 instead of 0.95.
SHARE_MAX = 0.5
# The largest magnitude in a peer's sum. It takes millions of entries in one direction to get there,
# and billions more to overflow an int64.
SUM_MAX = 1 << 48
# The work that is kept at an adoption is limited to what this many entries can change in one
# parameter, so that a forged sum cannot leave huge values in the local model. Not tuned.
KEPT_ENTRIES_MAX = 16

# `_largest` first compares groups of this many scores by their maximum. This is the square root of
# the usual density.
GROUP = 8
# An entry above the threshold is scaled down to the target. Both are fractions of the size limit.
# The margin allows for rounding to a level, which can add 9%.
SHRINK_THRESHOLD = 0.99
SHRINK_TARGET = 0.9
# Names of the second moments in Adam and its variants, RMSprop and Adagrad.
SECOND_MOMENTS = ("exp_avg_sq", "square_avg", "sum")

OptimizerState = Mapping[Any, Any]  # Keyed by parameter, as in torch's optimizers.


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
        # The last entry's largest value before clipping, relative to `code.value_max`.
        self.excess = 0.0
        self.sums = Sums(self.code.parameters, self.device)
        self.local = torch.cat([value.reshape(-1) for value in self.live.values()])
        self.base = self.local.clone()
        # Ignored members, and how many entries of their logs still count here.
        self.ignored: dict[PeerId, dict[LogId, int]] = {}
        self.ignored_sum: Tensor | None = None  # Sum of their remaining entries.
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
        result = self.unfiltered_parameters(first, last)
        return result if self.ignored_sum is None else result.sub_(self.ignored_sum[first:last])

    def unfiltered_parameters(self, first: int = 0, last: int | None = None) -> Tensor:
        """Return a range of the flat shared model with all updates. It is the same on all nodes."""
        return self.sums.values[first:last].to(torch.float32).mul_(UNIT).add_(self.base[first:last])

    def parameters_of(self, values: Tensor) -> Tensor:
        """Return the flat model that an integer sum stands for."""
        return values.to(self.device, torch.float32).mul_(UNIT).add_(self.base)

    def local_progress(self, indices: Tensor) -> Tensor:
        """Return the local model minus the shared model at these indices."""
        shared = self.base[indices] + self.sums.values[indices].to(torch.float32).mul_(UNIT)
        if self.ignored_sum is not None:
            shared.sub_(self.ignored_sum[indices])
        return self.local[indices] - shared

    def ignore(self, members: Iterable[PeerId]) -> None:
        """Keep further updates of `members` out of the local model and of `shared_parameters`.

        The sum still holds them.
        """
        logs = {
            member: {log: count for log, count in self.counts.items() if author_of(log) == member}
            for member in members
        }
        self.ignored |= logs
        self.ignored_sum = (
            torch.zeros_like(self.local) if self.ignored_sum is None else self.ignored_sum
        )

    def clear_ignored(self) -> None:
        """Apply the updates of all ignored members, and keep the local progress."""
        if self.ignored_sum is not None:
            self.local.add_(self.ignored_sum)
        self.ignored = {}
        self.ignored_sum = None

    def isolate(self) -> None:
        """Make `shared_parameters` equal the local model.

        Use this while all members are ignored.
        """
        self.ignored_sum = self.unfiltered_parameters().sub_(self.local)

    @property
    def is_finite(self) -> bool:
        """Return True if every parameter of the local model is a finite number."""
        return bool(torch.stack(self.local.aminmax()).isfinite().all())

    def materialize(self) -> None:
        """Reset the local model to the shared model, discarding local progress."""
        for first in range(0, len(self.local), SLICE):
            self.local[first : first + SLICE] = self.shared_parameters(first, first + SLICE)

    @contextmanager
    def shown(self, values: Tensor | None = None) -> Iterator[None]:
        """Temporarily load the shared model, or `values`, into the module.

        Inside the context, `values` holds the local model.
        """
        other = self.shared_parameters() if values is None else values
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

        If members are ignored, the whole local model is preserved instead, because their updates
        cannot be taken out of the new sum.

        Args:
            counts: The entry counts of the new sum.
            values: The new sum, or None for zero.
            keep: This fraction of the previous shared model minus the new shared model is added to
                the local progress.
        """
        if self.ignored:
            self.load_sum(counts, values)
            self.ignore([*self.ignored])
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
            indices, values = (
                torch.from_numpy(array).to(self.device)
                for array in self.code.integers(span.codes, span.first)
            )
            changes = values * (sign * UNIT)
            if sign > 0:
                self.on_update(span, indices, changes)
            self.sums.reserve(len(span.codes) // self.width * self.code.value_max)
            self.sums.values.index_add_(0, indices, (values * sign).to(self.sums.values.dtype))
            unignored = self.code.count_values(span.codes[: self._num_unignored(span) * self.width])
            self.local.index_add_(0, indices[:unignored], changes[:unignored])
            if self.ignored_sum is not None:
                self.ignored_sum.index_add_(0, indices[unignored:], changes[unignored:])
            self.beat()

    def _num_unignored(self, span: EntryRange) -> int:
        """Return how many leading entries of a range apply to the local model."""
        entries = len(span.codes) // self.width
        logs = self.ignored.get(author_of(span.log))
        return entries if logs is None else min(entries, max(0, logs.get(span.log, 0) - span.first))

    def publish(
        self,
        step: int,
        authors: int,
        state: OptimizerState | None = None,
        size_max: int = 0,
        header: UpdateHeader | None = None,
    ) -> EntryRange:
        """Encode the largest local changes in one slice as an entry, and add it to the sum.

        Args:
            step: The entry's step, which selects the slice.
            authors: Number of authors, including this node.
            state: The optimizer's state. Adam moves all parameters about equally, so changes are
                ranked with its second moments, which indicate their effect on the loss.
            size_max: The entry is scaled down to this size. 0 means no limit.
            header: By default, it states only the code's default density.
        """
        code = self.code
        header = header or UpdateHeader(density=code.default_density)
        share = published_share(authors)
        first, last = code.slice_of(step)
        progress = self.shared_parameters(first, last)
        sensitivity = self._sensitivity(first, last, state or {})
        torch.sub(self.local[first:last], progress, out=progress)
        indices = torch.from_numpy(
            _largest(
                progress.abs() if sensitivity is None else sensitivity.mul_(progress).abs_(),
                code,
                code.kept(header.density),
            )
        ).to(self.device)
        starts = torch.arange(0, code.length, code.block, device=self.device)
        values = progress[indices + starts[:, None]] * (share / UNIT)
        value_max = code.value_limit(header.density)
        self.excess = float(values.abs().max()) / code.value_max
        values = values.clamp(-value_max, value_max)
        codes = self._encode(header, indices, values)
        size = code.sizes(codes)[0] if size_max else 0
        if size > SHRINK_THRESHOLD * size_max:
            codes = self._encode(header, indices, values * (SHRINK_TARGET * size_max / size))
        entry = EntryRange(self.log, step, codes)
        self.add(entry)
        changed, published = (
            torch.from_numpy(array).to(self.device) for array in code.integers(entry.codes, step)
        )
        # What was not selected remains local progress.
        self.local.index_add_(0, changed, published * (-UNIT / share))
        return entry

    def _encode(self, header: UpdateHeader, indices: Tensor, values: Tensor) -> bytes:
        """Quantize `values`, in units of 2^-24, and encode them with each block's `indices`."""
        sizes = values.abs()
        is_high = sizes > sizes.mean(1, keepdim=True)
        low, high = (_level(sizes, chosen) for chosen in (~is_high, is_high))
        arrays = (
            array.cpu().numpy().astype(np.int64)
            for array in (indices, low, torch.maximum(low, high), is_high, values < 0)
        )
        return self.code.entry(header, *arrays)

    def _sensitivity(self, first: int, last: int, state: OptimizerState) -> Tensor | None:
        """Estimate the loss's sensitivity to a range of parameters.

        Returns None if the optimizer has no second moments for them.
        """
        result = []
        offset = 0
        moments = {key.data_ptr(): kept for key, kept in state.items() if isinstance(key, Tensor)}
        for value in self.live.values():
            if offset < last and offset + value.numel() > first:
                kept = moments.get(value.data_ptr(), {})
                moment = next((kept[name] for name in SECOND_MOMENTS if name in kept), None)
                if moment is None or moment.shape != value.shape:
                    return None
                result.append(moment.reshape(-1)[max(0, first - offset) : last - offset])
            offset += value.numel()
        return torch.cat(result).float().sqrt_()


def published_share(authors: int) -> float:
    """Return the fraction of its local progress that each author publishes."""
    return 1.0 if authors == 1 else min(SHARE_MAX, max(AUTHORS_SHARE / authors, authors**-0.5 / 2))


def _largest(scores: Tensor, code: SparseCode, kept: int) -> Integers:
    """Return the ascending positions of the `kept` largest scores in each block.

    `scores` holds one non-negative float32 per parameter of a slice. Such floats sort like their
    bit patterns, so a score and its position, in the lowest 12 bits, fit into one integer. The
    largest scores lie in the groups with the largest maxima, and searching only those groups takes
    a fifth of the time.
    """
    size = min(GROUP, code.block // kept)
    groups = -(-code.block // size)
    bits = np.full(code.blocks * code.block, -1, np.int32)  # Padding is never chosen.
    np.bitwise_and(scores.cpu().numpy().view(np.int32), 0x7FFFFFFF - PLACE, out=bits[: code.length])
    keys = np.full((code.blocks, size * groups), -1, np.int32)
    np.bitwise_or(
        bits.reshape(code.blocks, -1),
        np.arange(code.block, dtype=np.int32),
        out=keys[:, : code.block],
    )
    grouped = keys.reshape(code.blocks, size, groups)
    best = (np.partition(grouped.max(1), -kept)[:, -kept:] & PLACE) % groups
    candidates = np.take_along_axis(grouped, best[:, None, :], 2).reshape(code.blocks, -1)
    return np.sort(np.partition(candidates, -kept)[:, -kept:] & PLACE).astype(np.int64)


def _level(sizes: Tensor, chosen: Tensor) -> Tensor:
    """Return the level nearest to each row's mean `chosen` size, or 0 if none is chosen."""
    mean = (sizes * chosen).sum(1) / chosen.sum(1).clamp(min=1)
    return (8 * mean.clamp(min=1.0).log2()).round()
