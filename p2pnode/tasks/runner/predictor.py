"""Run a task's model on inputs from the program that embeds the node.

No input ends the training process: whatever the model raises becomes a `ConfigError`.
"""

import torch
from safetensors.torch import load, save
from torch import Tensor, nn

from p2pnode.errors import ConfigError, ErrorCode, invalid_sample
from p2pnode.ipc.codec import PAYLOAD_BYTES_MAX
from p2pnode.ipc.messages import ARRAY_KEY
from p2pnode.learning.forward import evaluating
from p2pnode.tasks.evaluation import autocast, evaluation_batch
from p2pnode.tasks.training.local_data import UnrestrictedData
from p2pnode.tasks.validation import NUM_TRIAL_SAMPLES
from p2pnode.user_code.errors import failure_location

NUMPY_FLOATS = (torch.float16, torch.float32, torch.float64)


class Predictor:
    """Answers `Predict`.

    Args:
        data: The task. A `SampleBuffer` must still hold its example.
        has_fixed_shape: Whether all samples have one shape. Otherwise the model decides what fits.
    """

    def __init__(self, data: UnrestrictedData, *, has_fixed_shape: bool) -> None:
        self._task = data.task
        self._device = data.device
        self._has_fixed_shape = has_fixed_shape
        self._example = data.train.take(range(min(NUM_TRIAL_SAMPLES, len(data.train)))).inputs

    def predict(self, encoded: bytes, model: nn.Module) -> bytes:
        """Return the outputs for one sample or a batch, or raise `ConfigError`."""
        if not isinstance(self._example, Tensor):
            raise _unsupported("takes", self._example)
        inputs = load(encoded)[ARRAY_KEY]
        is_one_sample = inputs.dim() == self._example.dim() - 1
        batch = inputs[None] if is_one_sample else inputs
        self._check_shape(batch, given=inputs.shape)
        batch_size = evaluation_batch(self._task)
        parts = torch.split(self._converted(batch), batch_size)
        outputs = torch.cat([self._forward(model, part) for part in parts])
        if outputs.nbytes > PAYLOAD_BYTES_MAX:
            raise invalid_sample("inputs", "the outputs are too large", "pass fewer samples")
        return save({ARRAY_KEY: outputs[0] if is_one_sample else outputs})

    def can_stand_in(self, model: nn.Module) -> bool:
        """Return True if `model` maps the same inputs to the same shape as the task's model."""
        if not isinstance(self._example, Tensor):
            return False
        try:
            own, other = (self._forward(each, self._example) for each in (self._task.model, model))
        except ConfigError:
            return False
        return own.shape == other.shape

    def _check_shape(self, batch: Tensor, *, given: torch.Size) -> None:
        shape = self._example.shape[1:]
        has_other_shape = self._has_fixed_shape and batch.shape[1:] != shape
        if has_other_shape or batch.dim() != self._example.dim():
            raise invalid_sample(
                "inputs",
                f"expected a sample of shape {tuple(shape)} or a batch of them, got shape "
                f"{tuple(given)}",
            )

    def _converted(self, batch: Tensor) -> Tensor:
        """Floats may be rounded; nothing else may be lost."""
        result = batch.to(self._example.dtype)
        if not (result.is_floating_point() or torch.equal(result.double(), batch.double())):
            raise invalid_sample("inputs", f"the values don't fit {result.dtype}")
        if not result.isfinite().all():
            raise invalid_sample(
                "inputs", "expected finite values, got NaN, infinity or an overflow"
            )
        return result

    def _forward(self, model: nn.Module, batch: Tensor) -> Tensor:
        try:
            with evaluating(model), autocast(self._task, self._device):
                outputs = model(batch.to(self._device))
        except Exception as error:
            raise invalid_sample("inputs", f"the model failed {failure_location(error)}") from None
        outputs = getattr(outputs, "logits", outputs)
        if not isinstance(outputs, Tensor):
            raise _unsupported("returns", outputs)
        if len(batch) == 1 and outputs.shape[:1] != (1,):  # The model ends with `squeeze()`.
            outputs = outputs[None]
        if outputs.shape[:1] != batch.shape[:1]:
            raise _unsupported("returns", outputs)
        return copy_for_numpy(outputs)


def numpy_dtype(value: Tensor) -> torch.dtype:
    """Return the dtype of `value`, or float32 if NumPy lacks it."""
    is_missing = value.is_floating_point() and value.dtype not in NUMPY_FLOATS
    return torch.float32 if is_missing else value.dtype


def copy_for_numpy(value: Tensor) -> Tensor:
    """Return a contiguous copy on the CPU, in a dtype that NumPy has."""
    dtype = numpy_dtype(value)
    return value.detach().to("cpu", dtype, copy=True, memory_format=torch.contiguous_format)


def _unsupported(verb: str, found: object) -> ConfigError:
    kind = f"shape {tuple(found.shape)}" if isinstance(found, Tensor) else type(found).__name__
    return ConfigError(
        f"predict needs a model that {verb} one tensor with a row per sample, found {kind}",
        "wrap the model",
        "use weights",
        code=ErrorCode.INVALID_TASK,
        subject="model",
    )
