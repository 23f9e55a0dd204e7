"""Capture a few inputs of a training loop's model, whose data loader and loss are unknown.

Outputs for these inputs are computed only to assess a peer's checkpoint; see `validation`.
"""

from contextlib import suppress

import torch
from torch import Tensor, nn
from torch.utils.hooks import RemovableHandle

from p2pnode.learning.forward import map_tensors
from p2pnode.learning.hooks.unsaved import unsaved

MAX_ATTEMPTS = 10
NUM_SAMPLES = 32  # With fewer, distances between outputs are too noisy.


class InputCapture:
    """Keeps the inputs of one forward pass of `model`.

    The hook is installed for one step at a time. It is never installed before the first step,
    because that is when users copy, script and compile their models.

    Attributes:
        inputs: The captured inputs in the format of a `Task`, or None if there are none.
    """

    def __init__(self, model: nn.Module) -> None:
        self.inputs: object = None
        self._model = model
        self._handle: RemovableHandle | None = None
        self._attempts = 0

    def after_step(self) -> None:
        """Remove the hook, or install it for the next step if inputs are still missing."""
        if self._handle is not None:
            self.close()
        elif self.inputs is None and self._attempts < MAX_ATTEMPTS:
            self._attempts += 1
            with suppress(RuntimeError):  # A scripted module does not accept this hook.
                handle = self._model.register_forward_pre_hook(self._capture, with_kwargs=True)
                self._handle = unsaved(handle)

    def close(self) -> None:
        if self._handle is not None:
            self._handle.remove()
            self._handle = None

    def _capture(
        self, model: nn.Module, args: tuple[object, ...], kwargs: dict[str, object]
    ) -> None:
        if torch.compiler.is_compiling() or self.inputs is not None:
            return
        if args and kwargs:  # A `Task` cannot express both positional and named inputs.
            return
        positional = args[0] if len(args) == 1 else args
        with suppress(Exception):  # Sparse and nested tensors cannot be sliced.
            self.inputs = map_tensors(kwargs or positional, _first_samples)


def _first_samples(batch: Tensor) -> Tensor:
    return batch.detach()[:NUM_SAMPLES].clone() if batch.dim() else batch
