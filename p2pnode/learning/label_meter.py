"""Sum the inputs of a classifier's last layer by label, for `protocols.records.label_mode`.

A script's labels are unknown, but its gradient shows them: the label is the only output whose
gradient is negative. So this needs no further forward pass. It only reads, and whatever goes wrong
just leaves a window without a summary.
"""

from contextlib import suppress
from functools import cache
from typing import Any

import numpy as np
import torch
from torch import Tensor

from p2pnode.learning.hooks.last_layer import LastLayer
from p2pnode.protocols.api.jobs import LABEL_WINDOWS, ClassMeans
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
        layer: Its last layer. Nothing is measured without one, or if that is local, because it
            may then have labels of its own.
    """

    def __init__(self, layer: LastLayer | None = None) -> None:
        self._layer = layer
        self._window: int | None = None  # None until the first call of `take`.
        self._reset()

    def take(self, steps: int, plan: int) -> ClassMeans | None:
        """Begin to measure, and return the summary of a window if one has just ended."""
        window = LABEL_WINDOWS * steps // plan
        if self._window is None:
            self._window = window
            self._listen()
        if window <= self._window or window >= LABEL_WINDOWS:
            return None
        self._window = window
        self._flush()
        is_classifier = max(self._single, self._zero_sum) >= CLASSIFIED_MIN * max(1, self._samples)
        totals = self._totals
        self._reset()
        self._listen()
        return ClassMeans(window, encode_summary(*totals) if totals and is_classifier else b"")

    def _listen(self) -> None:
        if self._layer is not None:
            self._layer.listener = self._on_gradient
            self._layer.resume()

    def _reset(self) -> None:
        self._pending: list[tuple[Tensor, Tensor]] = []
        self._pending_samples = 0
        self._totals: list[Floats] = []
        self._samples = 0
        self._single = 0
        self._zero_sum = 0

    def _on_gradient(self, features: Tensor, gradient: Tensor) -> None:
        if self._samples >= WINDOW_SAMPLES_MAX or not 2 <= gradient.shape[1] <= CLASSES_MAX:
            if self._layer is not None:
                self._layer.listener = None  # Until the next window.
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


@cache
def _projection(width: int, device: torch.device) -> Tensor:
    """Return orthonormal columns, which are the same at all members."""
    values = np.random.RandomState(0).standard_normal((width, DIMENSIONS))  # A frozen stream.
    columns = np.linalg.solve(np.linalg.cholesky(values.T @ values), values.T).T
    return torch.from_numpy(columns.astype(np.float32)).to(device)
