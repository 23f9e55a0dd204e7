"""Connect a task's `SampleBuffer` to the node's ring file, in the training process."""

from pathlib import Path

import torch
from torch import Tensor, nn
from torch.nn import functional

from p2pnode.errors import ConfigError, DiskError, ErrorCode
from p2pnode.ipc.messages import BufferReady
from p2pnode.learning.forward import call_model, evaluating
from p2pnode.storage.directory import SAMPLES_FILE
from p2pnode.tasks.buffer import SampleBuffer
from p2pnode.tasks.evaluation import autocast
from p2pnode.tasks.training.local_data import UnrestrictedData

# Validation samples are drawn again once this fraction of the samples is new.
REDRAW_FRACTION = 1 / 16
DEFAULT_IGNORE_INDEX = -100  # As in torch's losses.
_BINARY_LOSSES = (functional.binary_cross_entropy, functional.binary_cross_entropy_with_logits)


class BufferedData:
    """Replaces the example in a task's buffer by the node's samples, and keeps them current.

    Raises:
        ConfigError: The stored samples have another format, or the task's data hides them.
        DiskError: The ring file can't be read or created.
    """

    def __init__(self, buffer: SampleBuffer, data: UnrestrictedData, directory: Path) -> None:
        self._buffer = buffer
        self._data = data
        self._path = directory / SAMPLES_FILE
        self._target_max = _target_max(data)
        try:
            buffer.mirror.attach(self._path)
        except OSError as error:
            raise DiskError(
                f"{self._path} can't be used: {error}", subject=str(self._path)
            ) from None
        if len(data.train) != len(buffer.mirror.slots[0]):
            raise ConfigError(
                "the Dataset around a SampleBuffer must have the buffer's current length; a Subset "
                "or a ConcatDataset doesn't",
                code=ErrorCode.INVALID_TASK,
                subject="train_data",
            )
        self._drawn_at = buffer.mirror.added

    def ready(self) -> BufferReady:
        """Describe the buffer to the node."""
        mirror = self._buffer.mirror
        return BufferReady(
            ring=mirror.ring,
            added=mirror.added,
            stored=len(mirror),
            target_max=self._target_max,
            ignore_index=_ignore_index(self._data.task.loss),
        )

    @property
    def stored(self) -> int:
        """The number of samples in the buffer."""
        return len(self._buffer.mirror)

    def read(self, added: int) -> bool:
        """Read the new samples. Return True if validation samples should be drawn again."""
        mirror = self._buffer.mirror
        if added == mirror.added:
            return False
        was_empty = not len(self._data.train)
        try:
            mirror.read(added)
        except OSError as error:
            raise DiskError(f"{self._path} can't be read: {error}") from None
        if not was_empty and added - self._drawn_at < REDRAW_FRACTION * len(mirror):
            return False
        self._drawn_at = added
        for samples in (self._data.train, self._data.test):
            samples.keep_all()  # Their slots may hold other samples by now.
        return True


def _ignore_index(loss: object) -> int:
    """Return the `ignore_index` of a loss module or of a `partial`, or else torch's default."""
    options = getattr(loss, "keywords", {})
    index = getattr(loss, "ignore_index", options.get("ignore_index"))
    return index if isinstance(index, int) else DEFAULT_IGNORE_INDEX


def _target_max(data: UnrestrictedData) -> int | None:
    """Return the largest valid target, if the model and the loss imply one. The smallest is 0."""
    task = data.task
    if isinstance(task.loss, nn.BCELoss | nn.BCEWithLogitsLoss) or task.loss in _BINARY_LOSSES:
        return 1
    inputs, targets, _ = data.train.take([0, 1])
    with evaluating(task.model), autocast(task, data.device):
        outputs = call_model(task.model, inputs)
    if not isinstance(outputs, Tensor) or not isinstance(targets, Tensor):
        return None
    has_classes = outputs.dim() == targets.dim() + 1 and outputs.shape[2:] == targets.shape[1:]
    if targets.dtype == torch.long and has_classes and outputs.shape[1] > 1:
        return outputs.shape[1] - 1
    return None
