"""Sum the inputs of a classifier's last layer by label, for `protocols.records.label_mode`.

A script's labels are unknown, but its gradient shows them: the label is the only output whose
gradient is negative. So this needs no further forward pass. It only reads, and whatever goes wrong
just leaves a window without a summary.
"""

import sys
from collections.abc import Collection
from contextlib import suppress
from functools import cache, partial, update_wrapper
from types import FunctionType
from typing import Any
from weakref import WeakValueDictionary

import numpy as np
import torch
from torch import Tensor, nn
from torch.utils.hooks import RemovableHandle

from p2pnode.protocols.api.jobs import LABEL_WINDOWS, ClassMeans
from p2pnode.protocols.encoding.tensors import parameters_of
from p2pnode.protocols.records.class_means import CLASSES_MAX, DIMENSIONS, Floats, encode_summary

PENDING_SAMPLES = 1024  # Batches are summed together, because each operation has an overhead.
WINDOW_SAMPLES_MAX = 8192  # More would cost time, and hardly reduce the error.
# A regression has negative gradients too. A classifier's sum to zero, as with a softmax, or are
# nearly always single, as with one sigmoid for each class.
CLASSIFIED_MIN = 0.95
ZERO_SUM_MAX = 0.02  # Relative to the sum of magnitudes.


class LabelMeter:
    """Measures one model while it is trained.

    Args:
        model: The model. Nothing is measured if it is None.
        shared: The names of its shared parameters. A local last layer may have labels of its own.
    """

    def __init__(self, model: nn.Module | None = None, shared: Collection[str] = ()) -> None:
        self._head = None if model is None else find_head(model, shared)
        if self._head is not None and not 2 <= self._head.out_features <= CLASSES_MAX:
            self._head = None
        self._handle: RemovableHandle | None = None
        self._window: int | None = None  # None until the first call of `take`.
        self._reset()

    def take(self, steps: int, plan: int) -> ClassMeans | None:
        """Begin to measure, and return the summary of a window if one has just ended."""
        window = LABEL_WINDOWS * steps // plan
        if self._window is None:
            self._window = window
            self.resume()
        if window <= self._window or window >= LABEL_WINDOWS:
            return None
        self._window = window
        self._flush()
        is_classifier = max(self._single, self._zero_sum) >= CLASSIFIED_MIN * max(1, self._samples)
        totals = self._totals
        self._reset()
        return ClassMeans(window, encode_summary(*totals) if totals and is_classifier else b"")

    def resume(self) -> None:
        """Install the hook, if measuring has begun."""
        if self._head is not None and self._window is not None and self._handle is None:
            _meters[id(self._head)] = self
            self._handle = self._head.register_forward_hook(_PortableHook())

    def pause(self) -> None:
        """Remove the hook, so that a copy or a pickle of the model doesn't refer to it."""
        if self._handle is not None:
            self._handle.remove()
            self._handle = None

    def close(self) -> None:
        """Measure no more."""
        self.pause()
        self._head = None
        self._reset()

    def _reset(self) -> None:
        self._pending: list[tuple[Tensor, Tensor]] = []
        self._pending_samples = 0
        self._totals: list[Floats] = []
        self._samples = 0
        self._single = 0
        self._zero_sum = 0

    def on_forward(self, head: nn.Module, inputs: Tensor, outputs: Tensor) -> None:
        """Record a call of the last layer, once its gradient is known."""
        if head is not self._head or not head.training:
            return
        if self._samples < WINDOW_SAMPLES_MAX:
            with suppress(Exception):
                if outputs.requires_grad and outputs.dim() == 2:
                    hook = partial(self._on_gradient, inputs.detach())
                    outputs.register_hook(hook)  # type: ignore[no-untyped-call]

    def _on_gradient(self, features: Tensor, gradient: Tensor | None) -> None:
        if gradient is None:
            return
        with suppress(Exception):
            self._pending.append((features.clone(), gradient.detach().clone()))
            self._pending_samples += len(features)
            if self._pending_samples >= PENDING_SAMPLES:
                self._flush()

    def _flush(self) -> None:
        pending = self._pending
        self._pending = []
        self._pending_samples = 0
        with suppress(Exception), torch.no_grad():
            features, gradients = (torch.cat(parts).float() for parts in zip(*pending, strict=True))
            with torch.autocast(features.device.type, enabled=False):
                if features.shape[1] > DIMENSIONS:
                    features = features @ _projection(features.shape[1], features.device)
            self._add(features.cpu().numpy(), gradients.cpu().numpy())

    def _add(self, features: Any, gradients: Any) -> None:
        """Samples that are ignored, or that have overflowed a loss scale, don't count."""
        is_usable = np.isfinite(gradients).all(1) & np.isfinite(features).all(1) & gradients.any(1)
        features = features[is_usable].astype(np.float64)
        gradients = gradients[is_usable].astype(np.float64)
        is_negative = gradients < 0
        is_single = is_negative.sum(1) == 1
        labels = (is_negative & is_single[:, None]).T.astype(np.float64)
        totals = [labels.sum(1), labels @ features, labels @ (features**2).sum(1)]
        self._totals = (
            list(map(np.add, self._totals, totals, strict=False)) if self._totals else totals
        )
        self._samples += len(gradients)
        self._single += int(is_single.sum())
        # A confident softmax rounds the label's gradient to zero.
        has_zero_sum = np.abs(gradients.sum(1)) <= ZERO_SUM_MAX * np.abs(gradients).sum(1)
        self._zero_sum += int((has_zero_sum | ~is_negative.any(1)).sum())


# By the id of their layer. The hook is a plain function, because a script may pass its model to
# `torch.jit.script`, which compiles hooks too.
_meters = WeakValueDictionary[int, LabelMeter]()


def _hook(head: nn.Module, args: tuple[Tensor], outputs: Tensor) -> None:
    if not torch.jit.is_scripting():  # type: ignore[attr-defined]
        _record(head, args, outputs)


class _PortableHook:
    """Stands for the function `_hook`, which TorchScript can compile, but is not saved with it."""

    def __init__(self) -> None:
        update_wrapper(self, _hook)

    def __call__(self, head: nn.Module, args: tuple[Tensor], outputs: Tensor) -> None:
        _hook(head, args, outputs)

    def __getattr__(self, name: str) -> Any:
        return getattr(_hook, name)

    @property  # type: ignore[misc]
    def __class__(self) -> type:
        """`inspect` finds the source only of what passes for a function."""
        return FunctionType

    def __deepcopy__(self, memo: object) -> _PortableHook:
        """A copy of the model can be compiled too. It has no meter, so the hook does nothing."""
        return self

    def __reduce__(self) -> tuple[object, ...]:
        """A file of the model gets a built-in that returns None, and needs no p2pnode."""
        return partial, (sys.audit, "unused hook")


def _record(head: nn.Module, args: tuple[Tensor, ...], outputs: Tensor) -> None:
    if args and not torch.compiler.is_compiling() and (meter := _meters.get(id(head))):
        meter.on_forward(head, args[0], outputs)


def find_head(model: nn.Module, shared: Collection[str]) -> nn.Linear | None:
    """Return the model's last linear layer, unless it is trained locally."""
    layers = [layer for layer in model.modules() if isinstance(layer, nn.Linear)]
    if not layers:
        return None
    shared_ids = {id(value) for name, value in parameters_of(model).items() if name in shared}
    trained = (value for value in layers[-1].parameters() if value.requires_grad)
    return layers[-1] if all(id(value) in shared_ids for value in trained) else None


@cache
def _projection(width: int, device: torch.device) -> Tensor:
    """Return orthonormal columns, which are the same at all members."""
    values = np.random.RandomState(0).standard_normal((width, DIMENSIONS))  # A frozen stream.
    columns = np.linalg.solve(np.linalg.cholesky(values.T @ values), values.T).T
    return torch.from_numpy(columns.astype(np.float32)).to(device)
