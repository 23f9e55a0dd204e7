"""Read a node's training batches in a resumable order."""

from collections import deque
from collections.abc import Iterator, Sequence
from typing import Any

import numpy as np

from p2pnode.tasks.samples import Batch, Position, SampleError, Samples, Shuffled


class BatchError(Exception):
    """A batch cannot be learned from. The model is unchanged."""


class NoLossError(BatchError):
    """A batch has no finite loss, and has added nothing to the gradients."""


class BatchFeed:
    """Yields shuffled batches, reading ahead if the task has workers."""

    def __init__(self, samples: Samples, size: int, rng: np.random.Generator) -> None:
        self.samples = samples
        self._order = Shuffled(lambda: len(samples), size, rng)
        # The batches being read ahead: their indices, and the positions before and after them.
        self._ahead: deque[tuple[Sequence[int], Position, Position]] = deque()
        self._stream: Iterator[Batch] | None = None

    def next(self) -> tuple[Sequence[int], Batch]:
        """Return the indices of the next batch's samples, and the batch.

        Raises:
            BatchError: The batch cannot be read. The next call continues after it.
        """
        while True:
            try:
                if not self.samples.workers:
                    indices = self._usable(next(self._order))
                    return indices, self.samples.take(indices)
                if self._stream is None:
                    self._stream = self.samples.stream(self._epoch())
                if (batch := next(self._stream, None)) is not None:
                    return self._ahead.popleft()[0], batch
                self._stream = None
            except SampleError as error:
                if self._ahead:
                    after = self._ahead.popleft()[2]
                    self.go_to(after)
                raise BatchError(str(error)) from error

    def skip(self, batches: int) -> None:
        for _ in range(batches):
            next(self._order)

    def position(self) -> Position:
        """Return the position in the order, without the batches that were only read ahead."""
        return self._ahead[0][1] if self._ahead else self._order.position()

    def go_to(self, position: Position) -> bool:
        """See `Shuffled.go_to`."""
        self._stream = None
        self._ahead.clear()
        return self._order.go_to(position)

    def _epoch(self) -> Iterator[Sequence[int]]:
        """Yield the rest of this epoch, or the next one.

        Each epoch gets new workers, because a worker sees the data as it was when it started.
        """
        has_more = True
        while has_more:
            before = self._order.position()
            indices = self._usable(next(self._order))
            self._ahead.append((indices, before, self._order.position()))
            has_more = not self._order.at_end
            yield indices

    def _usable(self, indices: np.ndarray[Any, np.dtype[np.int64]]) -> Sequence[int]:
        while True:
            if kept := self.samples.kept(indices):
                return kept
            indices = next(self._order)
