"""A torch model whose parameters are a pure function of a set of scalar ledger entries.

::

    parameter = round_to_dtype(float32(base) + float32(sum) * 2^-shift)

Each step of this formula is one IEEE operation, so the bits are the same on CPU and GPU. float64
parameters use double precision throughout. Buffers and frozen parameters are not changed.

A gradient probe leaves no trace: it never changes the sum, and parameters are always recomputed
from base and sum. MeZO instead moves them back in floating point, and drifts. Directions are
generated block by block, so there is never a second floating-point copy of the model.

Sources: Spall 1992 (SPSA), IEEE TAC 37(3); Malladi et al. 2023 (MeZO), arXiv 2305.17333.
"""

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from functools import partial
from hashlib import sha256

import torch
from torch import Tensor, nn

from p2pnode.protocols.encoding.streamed import StreamedModel, StreamedTensor
from p2pnode.protocols.encoding.tensors import BLOCK, DEVICE_BLOCK, Model, working_dtype
from p2pnode.protocols.spsa.config import ScalarsConfig
from p2pnode.protocols.spsa.directions import ALIGNMENT, direction_key, perturbed
from p2pnode.protocols.spsa.entry_sum import STATE_BYTES, EntrySum
from p2pnode.protocols.spsa.forecast import Forecast
from p2pnode.protocols.spsa.parameters import ParameterMemory, trainable
from p2pnode.protocols.spsa.sums import Sums
from p2pnode.protocols.wire.entries import EntryRange
from p2pnode.protocols.wire.identity import LogId

assert BLOCK % ALIGNMENT == 0
assert DEVICE_BLOCK % ALIGNMENT == 0


@dataclass(frozen=True, slots=True)
class _Piece:
    """Flat views of part of a parameter and its base, at offset `first` in a block of the sum."""

    first: int
    live: Tensor
    base: Tensor


class SpsaModel(EntrySum):
    """A model whose state is an integer sum of projected gradients. It is not thread-safe.

    Added entries change the parameters only after `materialize`.

    Args:
        model: The module whose trainable parameters are controlled.
        config: Converts entries to integer weights.
        swarm: The swarm's digest, which seeds the directions.
        log: The log to which this node's entries belong.
        base: The trainable parameters at a sum of zero, contiguous. They are only read, so on a
            CPU they may be views of a mapped file. Any other device gets its own copy. By default,
            a copy of the model.

    Attributes:
        forecast: Moves the point around which probes measure.

    Raises:
        ValueError: Nothing can be trained, parameters overlap, or `base` does not fit.
    """

    def __init__(
        self,
        model: nn.Module,
        config: ScalarsConfig,
        swarm: bytes,
        log: LogId,
        base: Model | None = None,
    ) -> None:
        super().__init__(config.rule.entry_bytes)
        self.model = model
        self.config = config
        self.unit = 2.0**-config.shift
        self.swarm = swarm
        self.log = log
        self.live = trainable(model)
        if not self.live:
            raise ValueError("the model has no parameters to train")
        self._memory = ParameterMemory(model)
        self.shapes = {name: value.shape for name, value in self.live.items()}
        self.device = next(iter(self.live.values())).device
        self.sums = Sums(sum(value.numel() for value in self.live.values()), self.device)
        self.forecast = Forecast(self.sums)
        self.rebase(
            {name: value.clone() for name, value in self.live.items()} if base is None else base
        )

    @property
    def digest(self) -> bytes:
        """Hash of `ScalarsConfig` and sum (16 bytes)."""
        return sha256(self.config.digest + self.sums.digest()).digest()[:STATE_BYTES]

    def rebase(self, base: Model) -> None:
        """Replace the base. The parameters change only after `materialize`."""
        for name, live in self.live.items():
            given = base.get(name)
            if given is None or given.shape != live.shape or given.dtype != live.dtype:
                raise ValueError(f"the base doesn't fit the model's '{name}'")
        self._base = {name: base[name].detach().to(self.device) for name in self.live}
        self._blocks = list(self._split_into_blocks())

    def _add_values(self, spans: Sequence[EntryRange]) -> None:
        self.sums.add(self._weighted_directions(spans))

    def add_own(self, span: EntryRange, peers: int) -> None:
        """Add new entries of this node, and expect similar entries from this many peers."""
        self.add(span)
        self.forecast.expect(self._weighted_directions([span]), peers)

    def probe(self, step: int, loss: Callable[[], Tensor | float]) -> float:
        """Estimate the directional derivative for one step of this node's log.

        The parameters stay perturbed until `materialize`, which saves a pass before the next probe.

        Args:
            step: Selects the direction.
            loss: Called on both sides of the current state, in evaluation mode and without
                autograd.

        Returns:
            The projected gradient. It is not finite if a loss is not.
        """
        above, below = self.losses_around(step, loss, self.config.epsilon)
        return (above - below) / self.config.distance

    @torch.no_grad()
    def losses_around(
        self, step: int, loss: Callable[[], Tensor | float], epsilon: float
    ) -> tuple[float, float]:
        """Return the losses at ±`epsilon` along a direction. The parameters stay perturbed."""
        key = direction_key(self.swarm, self.log, step)
        amount = round(epsilon / self.unit)
        if self.model.training:
            self.model.eval()
        self._write_parameters(key, amount)
        above = float(loss())
        self._write_parameters(key, -amount)
        return above, float(loss())

    def materialize(self) -> None:
        """Compute the parameters from base and sum."""
        self._write_parameters(b"", 0)

    def restore_base(self) -> None:
        """Set the parameters to the base, bit for bit. Adding a sum of 0 would change -0.0."""
        self._memory.reclaim()
        for name, live in self.live.items():
            live.copy_(self._base[name])

    def can_hold(self, values: Tensor) -> bool:
        """Return True if a peer's sum is in range. Sums of scalars wrap, and are never widened."""
        return values.dtype == torch.int32

    def weights_of(self, values: Tensor) -> Model:
        def read(base: Tensor, sums: Tensor, first: int, last: int) -> Tensor:
            change = sums[first:last].to(self.device, working_dtype(base.dtype)).mul_(self.unit)
            return change.add_(base[first:last]).to(base.dtype)

        sources = {}
        for name, sums in self.split(values).items():
            base = self._base[name]
            read_range = partial(read, base.reshape(-1), sums.reshape(-1))
            sources[name] = StreamedTensor(tuple(base.shape), base.dtype, read_range)
        return StreamedModel(sources)

    @torch.no_grad()
    def _write_parameters(self, key: bytes, amount: int) -> None:
        """Set the parameters to the sum, or to a probe of `amount` along the direction of `key`."""
        self._memory.reclaim()
        unit = self.unit
        for first, count, pieces in self._blocks:
            moved = self.sums.values[first : first + count]
            if amount:
                moved = perturbed(self.sums.values, key, amount, first, count)
                if self.forecast.sums is not None:
                    moved += self.forecast.sums.values[first : first + count]
            floats = moved.float().mul_(unit)
            for piece in pieces:
                window = slice(piece.first, piece.first + piece.live.numel())
                change = (
                    moved[window].double().mul_(unit)
                    if piece.live.dtype == torch.float64
                    else floats[window]
                )
                # Half types are added in float32.
                torch.add(piece.base, change, out=piece.live)

    def _split_into_blocks(self) -> Iterator[tuple[int, int, list[_Piece]]]:
        """Yield (offset, size, pieces of parameters) for each block of the sum."""
        size = BLOCK if self.device.type == "cpu" else DEVICE_BLOCK
        pieces: list[_Piece] = []
        first = 0
        offset = 0
        for name, live in self.live.items():
            flat = live.reshape(-1)
            start = self._base[name].reshape(-1)
            done = 0
            while done < flat.numel():
                count = min(flat.numel() - done, first + size - offset)
                pieces.append(
                    _Piece(offset - first, flat[done : done + count], start[done : done + count])
                )
                done += count
                offset += count
                if offset == first + size:
                    yield first, size, pieces
                    pieces = []
                    first = offset
        if pieces:
            yield first, offset - first, pieces

    def _weighted_directions(self, spans: Sequence[EntryRange]) -> Iterator[tuple[bytes, int]]:
        """Yield the key of each entry's direction, and its weight."""
        for span in spans:
            for index, weight in enumerate(self.config.weights(span.codes).tolist()):
                self._beat()
                yield direction_key(self.swarm, span.log, span.first + index), weight
