"""A torch model that trains on its own beside the shared model, and publishes the difference as
sparse entries.

    common = float32(base) + float32(sum) * 2^-24

Owns both. The shared model is a function of the set of entries, the same bits on all nodes: it is
the model to test and to keep. The local model is private; its optimizer never notices that entries
come and go. Must never let a float decide what is added to the sum: an author's floats only decide
the content of its entries.

A published change belongs to the shared model from then on: only the rest remains a difference. So
nothing is learned twice, and late answers don't add up. Source: the sparse ledger of this project,
ALGORITHM.md; SparseLoCo, Sarfi et al. 2025, arXiv 2508.15706.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from hashlib import sha256
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn

from p2pnode.protocols.encoding.tensors import blocks
from p2pnode.protocols.sparse.code import PLACE, SLICE, SparseCode
from p2pnode.protocols.spsa.codes import Integers
from p2pnode.protocols.spsa.model import STATE_BYTES, EntrySum, trainable
from p2pnode.protocols.spsa.sums import Sums
from p2pnode.protocols.wire.entries import EntryRange
from p2pnode.protocols.wire.identity import LogId, PeerId, author_of

UNIT = 2.0**-24
# Each of N authors publishes 2/N of its difference, beyond 16 of them 1/2 sqrt(N) (measured:
# docs/figures/sparse-updates.md)
AUTHORS_SHARE = 2
# Except for a single author: four nodes that publish all forget at a high learning rate (0.61 for
# 0.95).
SHARE_MAX = 0.5

# Scores that `_largest` first judges by their maximum: the square root of the usual density.
GROUP = 8
# of the bound: above the first an entry is shrunk, to the second; a level may be 9 % more
NEAR = 0.99
SHRUNK = 0.9
# Names of the second moments in Adam and its variants, RMSprop and Adagrad.
SECOND_MOMENTS = ("exp_avg_sq", "square_avg", "sum")

OptimizerState = Mapping[Any, Any]  # by parameter, as torch's optimizers have it


class SparseModel(EntrySum):
    """Working model, sum and base of one node.

    The base is `model` as it is now. Not safe for two threads.

    `log`: of the entries that are made here; `byzantine_max`: as of `SparseCode`. `adapter`:
    `model` is the trained part of an adapter, without the frozen part. The trained parameters of
    `model` become parts of one tensor, `local`.
    """

    def __init__(
        self, model: nn.Module, log: LogId, byzantine_max: int = 0, *, adapter: bool = False
    ) -> None:
        """Raise ValueError when nothing can be trained, or not in float32."""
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
        self.code = SparseCode(parameters, byzantine_max, adapter=adapter or is_adapter(model))
        super().__init__(self.code.entry_bytes)
        self.model = model
        self.log = log
        self.device = next(iter(self.live.values())).device
        # Largest value wanted in the last entry, as a multiple of the largest allowed in a sparse
        # entry.
        self.excess = 0.0
        self.sums = Sums(self.code.parameters, self.device)
        self.local = torch.cat([value.reshape(-1) for value in self.live.values()])
        self.base = self.local.clone()
        # Ignored members, and how many entries of their logs still count here.
        self.ignored: dict[PeerId, dict[LogId, int]] = {}
        self.ignored_sum: Tensor | None = None  # the sum of the other entries of ignored members
        self.on_update: Callable[[EntryRange, Tensor, Tensor], None] = (
            lambda entries, places, changes: None
        )
        self._share_memory(model)

    def _share_memory(self, model: nn.Module) -> None:
        """Make each parameter a part of `local`, under all its names."""
        first = 0
        places = dict[int, Tensor]()
        for name, value in self.live.items():
            places[value.data_ptr()] = self.live[name] = self.local[
                first : first + value.numel()
            ].view(value.shape)
            first += value.numel()
        for parameter in model.parameters():
            if parameter.requires_grad and parameter.numel():
                parameter.data = places[parameter.data_ptr()]

    @property
    def digest(self) -> bytes:
        """Hash of the sum (16 bytes)."""
        return sha256(b"p2pnode/1 sparse" + self.sums.digest()).digest()[:STATE_BYTES]

    def shared_parameters(self, first: int = 0, last: int | None = None) -> Tensor:
        """Return the shared model's parameters from `first` to before `last`, without updates of
        ignored members.
        """
        found = self.unfiltered_parameters(first, last)
        return found if self.ignored_sum is None else found.sub_(self.ignored_sum[first:last])

    def unfiltered_parameters(self, first: int = 0, last: int | None = None) -> Tensor:
        """Return the parameters from `first` to before `last` of base and sum: the same bits on all
        nodes.
        """
        return self.sums.values[first:last].to(torch.float32).mul_(UNIT).add_(self.base[first:last])

    def local_progress(self, places: Tensor) -> Tensor:
        """Return how far the local model is from the common one at these places."""
        shared_parameters = self.base[places] + self.sums.values[places].to(torch.float32).mul_(
            UNIT
        )
        return self.local[places] - (
            shared_parameters
            if self.ignored_sum is None
            else shared_parameters.sub_(self.ignored_sum[places])
        )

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
        """Take over the updates of ignored members; the difference to the shared model stays."""
        if self.ignored_sum is not None:
            self.local.add_(self.ignored_sum)
        self.ignored = {}
        self.ignored_sum = None

    def isolate(self) -> None:
        """Make the local model what `shared_parameters` returns, while all other members are
        ignored.
        """
        self.ignored_sum = self.unfiltered_parameters().sub_(self.local)

    @property
    def is_finite(self) -> bool:
        """Return True if every parameter of the local model is a finite number."""
        return bool(torch.stack(self.local.aminmax()).isfinite().all())

    def materialize(self) -> None:
        """Set the local model to the common one; the difference is lost."""
        for first in range(0, len(self.local), SLICE):
            self.local[first : first + SLICE] = self.shared_parameters(first, first + SLICE)

    @contextmanager
    def shown(self, values: Tensor | None = None) -> Iterator[None]:
        """Set the parameters to the shared model's, or to `values`, inside the `with` block.

        Borrows `values` meanwhile.
        """
        other = self.shared_parameters() if values is None else values
        self._swap(other)
        try:
            yield
        finally:
            self._swap(other)

    def _swap(self, other: Tensor) -> None:
        """Exchange the values of the local model and `other`, without a third copy."""
        for ours, theirs in zip(blocks(self.local), blocks(other), strict=True):
            before = ours.clone()
            ours.copy_(theirs)
            theirs.copy_(before)

    @contextmanager
    def replacing_sum(self) -> Iterator[None]:
        """Keep the difference while the sum is replaced inside the `with` block; with ignored
        members, the local model.
        """
        local = self.local.clone()
        learned = self.local - self.shared_parameters()
        yield
        if self.ignored:
            self.ignore([*self.ignored])
            self.local.copy_(local)
            self.isolate()
        else:
            self.local.copy_(self.shared_parameters().add_(learned))

    def _change(self, spans: Sequence[EntryRange], sign: int) -> None:
        for span in spans:
            places, values = (
                torch.from_numpy(each).to(self.device)
                for each in self.code.integers(span.codes, span.first)
            )
            changes = values * (sign * UNIT)
            if sign > 0:
                self.on_update(span, places, changes)
            self.sums.reserve(len(span.codes) // self.width * self.code.value_max)
            self.sums.values.index_add_(0, places, (values * sign).to(self.sums.values.dtype))
            counted = self._counted(span) * self.code.values
            self.local.index_add_(0, places[:counted], changes[:counted])
            if self.ignored_sum is not None:
                self.ignored_sum.index_add_(0, places[counted:], changes[counted:])
            self.beat()

    def _counted(self, span: EntryRange) -> int:
        """Return how many of these entries, the first ones, this node's own models contain: all,
        except for ignored members.
        """
        entries = len(span.codes) // self.width
        logs = self.ignored.get(author_of(span.log))
        return entries if logs is None else min(entries, max(0, logs.get(span.log, 0) - span.first))

    def publish(
        self, step: int, authors: int, state: OptimizerState | None = None, size_max: int = 0
    ) -> EntryRange:
        """Publish the largest part of the difference in the slice of `step`, and add it to the sum.

        Returns the entry.

        `authors`: the number of authors, ourselves included. `state`: the optimizer's. With Adam,
        which moves all parameters about equally, the largest changes alone would be of parameters
        with little effect on the loss; its second moments tell which have more. `size_max`: a
        larger entry wouldn't count yet, so it is shrunk (0: no limit).
        """
        code = self.code
        share = share_of(authors)
        first, last = code.slice_of(step)
        learned = self.shared_parameters(first, last)
        sensitivity = self._sensitivity(first, last, state or {})
        torch.sub(self.local[first:last], learned, out=learned)
        places = torch.from_numpy(
            _largest(
                learned.abs() if sensitivity is None else sensitivity.mul_(learned).abs_(), code
            )
        ).to(self.device)
        starts = torch.arange(0, code.length, code.block, device=self.device)
        values = learned[places + starts[:, None]] * (share / UNIT)
        most = code.value_max
        self.excess = float(values.abs().max()) / SparseCode(code.parameters).value_max
        values = values.clamp(-most, most)
        codes = self._encode(places, values)
        size = code.sizes(codes)[0] if size_max else 0
        if size > NEAR * size_max:
            codes = self._encode(places, values * (SHRUNK * size_max / size))
        entry = EntryRange(self.log, step, codes)
        self.add(entry)
        at, published = (
            torch.from_numpy(each).to(self.device) for each in code.integers(entry.codes, step)
        )
        self.local.index_add_(0, at, published * (-UNIT / share))  # the rest remains a difference
        return entry

    def _encode(self, places: Tensor, values: Tensor) -> bytes:
        """Encode an entry that changes the parameters at `places` of each block by about `values`,
        in units of 2^-24.
        """
        sizes = values.abs()
        is_high = sizes > sizes.mean(1, keepdim=True)
        low, high = (_level(sizes, chosen) for chosen in (~is_high, is_high))
        arrays = (
            each.cpu().numpy().astype(np.int64)
            for each in (places, low, torch.maximum(low, high), is_high, values < 0)
        )
        return self.code.entry(*arrays)

    def _sensitivity(self, first: int, last: int, state: OptimizerState) -> Tensor | None:
        """Return the loss's sensitivity to parameters `first` to before `last`, from their second
        moments; None if unknown.
        """
        found = []
        at = 0
        moments = {key.data_ptr(): kept for key, kept in state.items() if isinstance(key, Tensor)}
        for value in self.live.values():
            if at < last and at + value.numel() > first:
                kept = moments.get(value.data_ptr(), {})
                moment = next((kept[name] for name in SECOND_MOMENTS if name in kept), None)
                if moment is None or moment.shape != value.shape:
                    return None
                found.append(moment.reshape(-1)[max(0, first - at) : last - at])
            at += value.numel()
        return torch.cat(found).float().sqrt_()


def is_adapter(model: nn.Module) -> bool:
    """Return True if the frozen parameters of `model` outnumber the trained ones."""
    return (
        sum(
            -value.numel() if value.requires_grad else value.numel() for value in model.parameters()
        )
        > 0
    )


def share_of(authors: int) -> float:
    """Return the share of its difference that each of so many authors publishes."""
    return 1.0 if authors == 1 else min(SHARE_MAX, max(AUTHORS_SHARE / authors, authors**-0.5 / 2))


def _largest(scores: Tensor, code: SparseCode) -> Integers:
    """Return for each block the places of its `kept` largest scores, ascending.

    `scores`: float32 of a slice, not negative.

    Such floats have the order of their bits, so a score with its place in the lowest 12 bits is one
    integer. The largest scores lie in the groups with the largest maxima: searching only those
    takes a fifth of the time.
    """
    size = min(GROUP, code.block // code.kept)
    kept = code.kept
    groups = -(-code.block // size)
    bits = np.full(code.blocks * code.block, -1, np.int32)  # padding is never chosen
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
    """Return for each row the byte of the level nearest to the mean of the `chosen` sizes; 0 for
    none.
    """
    mean = (sizes * chosen).sum(1) / chosen.sum(1).clamp(min=1)
    return (8 * mean.clamp(min=1.0).log2()).round()
