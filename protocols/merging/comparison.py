"""Estimate the agreement and distance of models from a sample of each weight matrix.

This reads only a few pages of each matrix.
"""

import math
from collections.abc import Sequence
from dataclasses import dataclass
from statistics import median_low

import numpy as np
from numpy.typing import NDArray
from torch import Tensor

from p2pnode.protocols.encoding.tensors import (
    LazyModel,
    Model,
    Role,
    Schema,
    TensorSpec,
    blocks,
    check_form,
)

# Elements sampled per matrix. They give a correlation to within 0.011, from a few pages of a file.
SAMPLE_SIZE = 1 << 13

Array = NDArray[np.float64]  # For small arrays, numpy is several times as fast as torch.
Sample = tuple[Array, ...]  # The first elements of each weight matrix.


@dataclass(frozen=True, slots=True)
class PairwiseSimilarity:
    """A comparison of all pairs of n models. Entries for a non-finite model are NaN.

    Attributes:
        agreement: (n, n) correlations of the weights, averaged over the matrices: 1 for equal
            models, and about 0 for unrelated ones. A matrix that is zero in only one model counts
            as 0. Without any matrix to compare, the agreement is 1.
        distance: (n, n) L2 distances, as a root mean square over the matrices.
    """

    agreement: Array
    distance: Array


def _matrices(schema: Schema) -> list[TensorSpec]:
    """Return the tensors that are compared, in the order of a `Sample`."""
    return [
        spec
        for spec in schema.tensors
        if spec.role is Role.WEIGHT and len(spec.shape) > 1 and spec.numel
    ]


class SampledModel(LazyModel):
    """A model that caches its sample, and therefore must not change."""

    def __init__(self, model: Model) -> None:
        super().__init__(model, model.__getitem__)
        self.sample: Sample = ()


def sample(schema: Schema, model: Model) -> Sample:
    """Return the part of a model that `compare` needs.

    Raises:
        ModelError: A matrix doesn't match the schema.
    """
    sampled = model if isinstance(model, SampledModel) else SampledModel(model)
    sampled.sample = sampled.sample or tuple(
        first_elements(spec, model).numpy() for spec in _matrices(schema)
    )
    return sampled.sample


def first_elements(spec: TensorSpec, model: Model) -> Tensor:
    """Return up to `SAMPLE_SIZE` elements of a tensor, flattened, as float64 on the CPU."""
    value = model[spec.name]
    check_form(spec, value)
    if spec.numel > SAMPLE_SIZE:
        # Slice whole rows, so that a view is read without copying the entire tensor.
        rows = max(1, SAMPLE_SIZE * spec.shape[0] // spec.numel)
        value = value[:rows].reshape(-1)[:SAMPLE_SIZE]
    return value.detach().reshape(-1).cpu().double()


def compare(schema: Schema, samples: Sequence[Sample]) -> PairwiseSimilarity:
    """Compare all of these models with each other."""
    sizes = [spec.numel for spec in _matrices(schema)]
    if not sizes:
        zeros = np.zeros((len(samples), len(samples)))
        return PairwiseSimilarity(zeros + 1, zeros)
    with np.errstate(all="ignore"):  # Non-finite models give NaN.
        parts = [np.stack(part) for part in zip(*samples, strict=True)]
        products = np.stack([part @ part.T for part in parts])  # (matrices, n, n)
        squares = products.diagonal(axis1=1, axis2=2)
        scales = np.sqrt(squares[:, :, None] * squares[:, None])
        square_sums = squares[:, :, None] + squares[:, None]
        counted = (square_sums != 0).sum(0)
        agreement = np.where(
            counted == 0, 1.0, np.where(scales == 0, 0.0, products / scales).sum(0) / counted
        )
        # Between equal models, rounding leaves a millionth of their norm, as float32 does anyway.
        scale_factors = np.array(
            [size / part.shape[1] for size, part in zip(sizes, parts, strict=True)]
        )
        squared_distance = (
            np.maximum(square_sums - 2 * products, 0) * scale_factors[:, None, None]
        ).sum(0)
        return PairwiseSimilarity(agreement, np.sqrt(squared_distance / len(sizes)))


def distances(schema: Schema, local: Sample, samples: Sequence[Sample]) -> list[float]:
    """Return each sample's distance from `local`. This is cheaper than a full `compare`."""
    sizes = [spec.numel for spec in _matrices(schema)]
    results = []
    with np.errstate(all="ignore"):
        for received in samples:
            squared_distance = 0.0
            for size, local_part, received_part in zip(sizes, local, received, strict=True):
                gap = local_part - received_part
                squared_distance += float(gap.dot(gap)) * size / len(local_part)
            results.append(math.sqrt(squared_distance / max(1, len(local))))
    return results


def is_blank(schema: Schema, local: Model, model: Model, received: Sample) -> bool:
    """Return True if `model`, sampled in `received`, has a constant matrix where `local`
    doesn't.
    """
    return any(
        bool((elements == elements[0]).all())
        and _is_flat(model[spec.name])
        and not _is_flat(local[spec.name])
        for spec, elements in zip(_matrices(schema), received, strict=True)
    )


def _is_flat(value: Tensor) -> bool:
    """Return True if all elements are equal."""
    first = value[(0,) * value.dim()]
    return all(bool(block.eq(first).all()) for block in blocks(value))


def relative_distance(schema: Schema, model: Model, model_distances: Sequence[float]) -> float:
    """Return the median of some `distances` from `model`, divided by its distance from zero."""
    values = sample(schema, model)
    (norm,) = distances(schema, values, [tuple(np.zeros_like(each) for each in values)])
    return median_low(model_distances) / norm if norm and model_distances else math.nan
