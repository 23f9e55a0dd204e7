"""A torch model driven by an integer sum: its parameters are a function of a set of entries, and of
nothing else.

Owns the computation of live parameters from a sum, and the probes. Must never make a direction, or
a second copy, of all parameters in float; nor leave a trace of a probe: the sum isn't touched, and
parameters are always computed again from base and sum, never moved back.

    parameter = round_to_dtype(float32(base) + float32(sum) * 2^-shift)

int32 to float32 rounds to even, the product is exact, the sum is rounded once, and half types once
more at the end; float64 does all of it in double. Each is one IEEE operation, so the bits are the
same on CPU and GPU. Buffers and frozen parameters are left alone.

Sources: simultaneous perturbation, Spall, IEEE TAC 37(3) 1992; in place and from seeds, MeZO,
Malladi et al. 2023, arXiv 2305.17333, whose parameters, perturbed and unperturbed in floats, drift.

`EntrySum` records the entries in a model's sum, common to all kinds of entries.

Owns the counts. A subclass adds the entries' values. Must never leave a gap in a log's entries, nor
add an entry twice.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from hashlib import sha256
from itertools import pairwise

import torch
from torch import Tensor, nn

from p2pnode.protocols.encoding.tensors import BLOCK, DEVICE_BLOCK, FLOATS, Model, State, state_of
from p2pnode.protocols.spsa.directions import ALIGNMENT, direction_key, perturbed
from p2pnode.protocols.spsa.recipe import Recipe
from p2pnode.protocols.spsa.sums import Sums
from p2pnode.protocols.wire.entries import EntryRange
from p2pnode.protocols.wire.identity import LogId


class EntrySum:
    """Sum of entries.

    `counts`: the number of entries of each log in the sum, from step 0 on. `width`: bytes of an
    entry.
    """

    def __init__(self, width: int) -> None:
        self.width = width
        self.counts: dict[LogId, int] = {}
        # Called now and then while entries are added, as a sign of life.
        self.beat: Callable[[], None] = lambda: None

    def _change(self, spans: Sequence[EntryRange], sign: int) -> None:
        """Add the values of `spans`, times `sign`, exactly."""
        raise NotImplementedError

    def add(self, *spans: EntryRange) -> int:
        """Add the entries that aren't in the sum yet. Returns their number.

        Raises ValueError, with nothing changed, when entries of an author would be left out before
        a span.
        """
        counts = dict(self.counts)
        new = []
        for span in sorted(spans, key=lambda span: span.first):
            have = counts.get(span.log, 0)
            end = self._end(span)
            if span.first > have:
                raise ValueError(f"entries {have} to {span.first - 1} of an author are missing")
            if end > have:
                new.append(
                    EntryRange(span.log, have, span.codes[(have - span.first) * self.width :])
                )
                counts[span.log] = end
        self._change(new, 1)
        self.counts = counts
        return sum(self._end(span) - span.first for span in new)

    def retract(self, *spans: EntryRange) -> int:
        """Take entries that are in the sum back out of it.

        Returns their number. Only the last ones of a log can be taken out.

        Raises ValueError, with nothing changed, when later entries of an author would be left.
        """
        counts = dict(self.counts)
        old = []
        for span in sorted(spans, key=lambda span: -span.first):
            have = counts.get(span.log, 0)
            end = self._end(span)
            if span.first >= have:
                continue
            if end < have:
                raise ValueError(f"entries {end} to {have - 1} of an author would be left behind")
            old.append(
                EntryRange(span.log, span.first, span.codes[: (have - span.first) * self.width])
            )
            counts[span.log] = span.first
        self._change(old, -1)
        self.counts = {author: count for author, count in counts.items() if count}
        return sum(self._end(span) - span.first for span in old)

    def _end(self, span: EntryRange) -> int:
        return span.first + len(span.codes) // self.width


STATE_BYTES = 16

# Of relative probes; guesses that `tests/support/rewards.toml` tries.
# factors for the reach after a tie, and otherwise: a quarter of the probes tie
WIDER = 1.03
NARROWER = 0.99
REACH_MAX = 16  # epsilons
MEMORY = 100  # probes that the mean gradient is taken over
CLIP = 2  # mean gradients in the largest entry

assert BLOCK % ALIGNMENT == 0
assert DEVICE_BLOCK % ALIGNMENT == 0


@dataclass(frozen=True, slots=True)
class _Piece:
    """Part of one parameter tensor, `first` elements into a block of the sum.

    `live` and `base` are flat views.
    """

    first: int
    live: Tensor
    base: Tensor


class SpsaModel(EntrySum):
    """Model whose state is an integer sum of projected gradients.

    Not safe for use by two threads. Added and retracted entries change the parameters only after
    `materialize`.
    """

    reach = 1.0  # of a probe, in the recipe's epsilons
    _mean = _differed = 0.0  # mean |gradient| of relative probes without a tie, and their number

    def __init__(
        self, model: nn.Module, recipe: Recipe, swarm: bytes, log: LogId, base: Model | None = None
    ) -> None:
        """`swarm`: the swarm's digest. `log`: of the entries that are made here. `base`: the
        parameters at a sum of zero, by schema name.

        `base` needs at least the trainable parameters, contiguous, in host memory. It is never
        written, so views of a mapped file will do. None: a copy of the model as it is.

        Raises ValueError when nothing can be trained, parameters share memory under other shapes,
        or `base` doesn't fit.
        """
        super().__init__(recipe.rule.entry_bytes)
        self.model = model
        self.recipe = recipe
        self.swarm = swarm
        self.log = log
        self.live = trainable(model)
        if not self.live:
            raise ValueError("the model has no parameters to train")
        self.device = next(iter(self.live.values())).device
        self.sums = Sums(sum(value.numel() for value in self.live.values()), self.device)
        self.rebase(
            {name: value.clone() for name, value in self.live.items()} if base is None else base
        )

    @property
    def digest(self) -> bytes:
        """Hash of recipe and sum (16 bytes)."""
        return sha256(self.recipe.digest + self.sums.digest()).digest()[:STATE_BYTES]

    def rebase(self, base: Model) -> None:
        """Count the sum from `base` from now on, as for the constructor.

        Changes the parameters only after `materialize`.
        """
        for name, live in self.live.items():
            given = base.get(name)
            if given is None or given.shape != live.shape or given.dtype != live.dtype:
                raise ValueError(f"the base doesn't fit the model's '{name}'")
        self._blocks = list(self._laid_out(base))

    def _change(self, spans: Sequence[EntryRange], sign: int) -> None:
        self.sums.add(self._weighed(spans, sign))

    def probe(
        self,
        step: int,
        loss: Callable[[], Tensor | float],
        *,
        materialize: bool = True,
        relative: bool = False,
    ) -> float:
        """Return the projected gradient at our `step`, from `loss` on both sides of the present
        state.

        `loss` runs in evaluation mode without autograd. The result isn't finite where the losses
        aren't. `materialize=False` leaves the parameters on one side, for a caller that adds the
        entry and probes on.

        `relative`: for a reward of unknown unit. Probes widen while both sides tie, and the
        gradient is divided by the mean of our recent ones, as in Mania et al. 2018, arXiv
        1803.07055. Both are private: peers need only the entry.
        """
        key = direction_key(self.swarm, self.log, step)
        amount = int(self.recipe.amount * self.reach)
        if self.model.training:
            self.model.eval()
        with torch.no_grad():
            self._make(key, amount)
            above = float(loss())
            self._make(key, -amount)
            below = float(loss())
        if materialize:
            self.materialize()
        gradient = (above - below) / self.recipe.distance
        if relative:
            self.reach = min(max(self.reach * (NARROWER if gradient else WIDER), 1), REACH_MAX)
            if gradient:
                self._differed += 1
                self._mean += (abs(gradient) - self._mean) / min(self._differed, MEMORY)
                gradient *= self.recipe.scale / CLIP / self._mean
        return gradient

    def materialize(self) -> None:
        """Compute the parameters from base and sum."""
        self._make(b"", 0)

    @torch.no_grad()
    def _make(self, key: bytes, amount: int) -> None:
        """Write all parameters, block by block, at the sum plus `amount` times the direction of
        `key`.
        """
        unit = 2.0**-self.recipe.shift
        for first, count, pieces in self._blocks:
            values = self.sums.values
            moved = (
                perturbed(values, key, amount, first, count)
                if amount
                else values[first : first + count]
            )
            floats = moved.float().mul_(unit)
            for piece in pieces:
                place = slice(piece.first, piece.first + piece.live.numel())
                change = (
                    moved[place].double().mul_(unit)
                    if piece.live.dtype == torch.float64
                    else floats[place]
                )
                # Half types are added in float32.
                torch.add(piece.base.to(self.device), change, out=piece.live)

    def _laid_out(self, base: Model) -> Iterator[tuple[int, int, list[_Piece]]]:
        """Yield the sum in blocks (first, count, pieces), with the pieces of parameters that lie in
        each.
        """
        size = BLOCK if self.device.type == "cpu" else DEVICE_BLOCK
        pieces: list[_Piece] = []
        first = at = 0
        for name, live in self.live.items():
            flat = live.reshape(-1)
            start = base[name].detach().reshape(-1)
            done = 0
            while done < flat.numel():
                count = min(flat.numel() - done, first + size - at)
                pieces.append(
                    _Piece(at - first, flat[done : done + count], start[done : done + count])
                )
                done = done + count
                at = at + count
                if at == first + size:
                    yield first, size, pieces
                    pieces = []
                    first = at
        if pieces:
            yield first, at - first, pieces

    def _weighed(self, spans: Sequence[EntryRange], sign: int) -> Iterator[tuple[bytes, int]]:
        """Yield the key of each entry's direction, and its weight."""
        for span in spans:
            for index, weight in enumerate(self.recipe.weights(span.first, span.codes).tolist()):
                self.beat()
                yield direction_key(self.swarm, span.log, span.first + index), sign * weight


def trainable(model: nn.Module) -> State:
    """Return the live parameters that a sum moves, in canonical order: floats that require a
    gradient, in schema order, each once.

    Detached, not copied. Parameters that aren't contiguous are made so in place. Raises ValueError
    when two share memory but aren't the same, or one is complex.
    """
    parameters = {
        name: value
        for name, value in model.named_parameters(remove_duplicate=False)
        if value.requires_grad
    }
    if other := next((name for name, value in parameters.items() if value.is_complex()), None):
        raise ValueError(f"'{other}' is complex, which only the exchange of models knows")
    found = {
        name: value
        for name, value in state_of(model).items()
        if name in parameters and value.dtype in FLOATS
    }
    _require_apart(found)
    for name, value in found.items():
        if not value.is_contiguous():
            parameters[name].data = found[name] = value.contiguous()
    return {name: value for name, value in found.items() if value.numel()}


def _require_apart(state: Model) -> None:
    """Raise ValueError if writing one tensor would change another."""
    places = []
    for name, value in state.items():
        reach = (
            sum(
                (size - 1) * stride
                for size, stride in zip(value.shape, value.stride(), strict=True)
            )
            + 1
        )
        if value.numel():
            places.append((value.data_ptr(), value.data_ptr() + reach * value.itemsize, name))
    for (_, end, one), (start, _, other) in pairwise(sorted(places)):
        if start < end:
            raise ValueError(
                f"'{one}' and '{other}' share memory but aren't the same; tie whole parameters "
                "instead"
            )
