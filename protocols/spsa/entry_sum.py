"""Track which ledger entries are in a model's sum, in both `sparse` and `scalars` mode.

The sum holds a prefix of each log: it has no gaps, and no entry is added twice.
"""

from collections.abc import Callable, Iterable, Mapping, Sequence

import torch
from torch import Size, Tensor

from p2pnode.protocols.encoding.tensors import Model, State
from p2pnode.protocols.spsa.sums import Sums
from p2pnode.protocols.wire.entries import FORGOTTEN_LOGS, EntryRange, PrefixHash, counts_of
from p2pnode.protocols.wire.identity import LogId

STATE_BYTES = 16


class EntrySum:
    """Base class of models that are a sum of entries. A subclass adds the entries' values.

    Attributes:
        width: Bytes per entry.
        shapes: The shape of each trainable parameter, in the order of `sums`.
        sums: The sum for each parameter.
        unit: The change of a parameter that 1 in its sum stands for.
        counts: Number of entries of each log that are in the sum. After a checkpoint was loaded or
            saved, it may include `FORGOTTEN_LOGS`, which has no author.
        log: The log to which this node's entries belong.
    """

    shapes: dict[str, Size]
    sums: Sums
    unit: float
    log: LogId

    def __init__(self, width: int) -> None:
        self.width = width
        self.counts: dict[LogId, int] = {}
        self._beat: Callable[[], None] = lambda: None

    def feed_watchdog(self, beat: Callable[[], None]) -> None:
        """Call `beat` periodically while entries are added."""
        self._beat = beat

    def follow_log(self, log: LogId | None) -> None:
        """Write further entries to `log`, if the node has stated one."""
        self.log = log or self.log

    def _add_values(self, spans: Sequence[EntryRange]) -> None:
        """Add the values of `spans` exactly."""
        raise NotImplementedError

    def weights_of(self, values: Tensor) -> Model:
        """Return the parameters that a flat sum stands for. They are computed on access."""
        raise NotImplementedError

    def split(self, vector: Tensor) -> State:
        """Return views of a flat vector, one for each parameter."""
        parts = torch.split(vector, [shape.numel() for shape in self.shapes.values()])
        named_parts = zip(self.shapes.items(), parts, strict=True)
        return {name: part.view(shape) for (name, shape), part in named_parts}

    def add(self, *spans: EntryRange) -> int:
        """Add the entries that are not in the sum yet, and return their number.

        Raises:
            ValueError: A range would leave a gap in its log. Nothing is changed.
        """
        counts = dict(self.counts)
        added = []
        for span in sorted(spans, key=lambda span: span.first):
            count = counts.get(span.log, 0)
            end = self._end(span)
            if span.first > count:
                raise ValueError(f"entries {count} to {span.first - 1} of an author are missing")
            if end > count:
                added.append(
                    EntryRange(span.log, count, span.codes[(count - span.first) * self.width :])
                )
                counts[span.log] = end
        self._add_values(added)
        self.counts = counts
        return sum(self._end(span) - span.first for span in added)

    def forget(self, logs: Iterable[LogId]) -> None:
        """Drop logs from the entry counts. Their entries stay in the sum."""
        for log in logs:
            self.counts.pop(log, None)

    def follow_vector(self, vector: Sequence[PrefixHash]) -> None:
        """Count the entries as the ledger's version vector does, which may have forgotten logs.

        Raises:
            ValueError: The vector lists a log with another number of entries than the sum has.
        """
        for prefix in vector:
            count = self.counts.get(prefix.log, 0)
            if prefix.log != FORGOTTEN_LOGS and prefix.count != count:
                raise ValueError(f"expected {prefix.count} entries of a log, found {count}")
        self.counts = counts_of(vector)

    def load_sum(self, counts: Mapping[LogId, int], values: Tensor | None) -> None:
        """Replace the sum with `values`, or with zero. The module's parameters do not change."""
        self.sums.load(values)
        self.counts = dict(counts)

    def _end(self, span: EntryRange) -> int:
        return span.first + len(span.codes) // self.width
