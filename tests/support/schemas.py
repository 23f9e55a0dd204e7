"""Hypothesis strategies for schemas and matching models, and helpers to serialize them."""

import torch
from hypothesis import strategies as st
from torch import Tensor

from p2pnode.protocols.encoding.plain import Plain
from p2pnode.protocols.encoding.tensors import FLOATS, INTEGERS, Model, Role, Schema, TensorSpec
from tests.support import letters

DTYPES = sorted(FLOATS | INTEGERS, key=str)


@st.composite
def schemas(draw: st.DrawFn) -> Schema:
    """Draw up to eight tensors: 0-dim, empty or odd-sized, of any supported dtype."""
    names = draw(st.lists(st.text(letters.ANY, max_size=8), min_size=1, max_size=8, unique=True))
    shape = st.lists(st.integers(0, 5), max_size=3).map(tuple)
    return Schema(
        tuple(
            TensorSpec(name, draw(shape), draw(st.sampled_from(DTYPES)), Role.WEIGHT)
            for name in names
        )
    )


@st.composite
def models(draw: st.DrawFn) -> tuple[Schema, dict[str, Tensor]]:
    """A schema and a model of it that could be merged: floats of any usual scale, any integers."""
    schema = draw(schemas())
    rng = torch.Generator().manual_seed(draw(st.integers(0, 2**32)))
    model = {}
    for spec in schema.tensors:
        if spec.dtype in FLOATS:
            scale = draw(st.sampled_from([0.0, 1e-3, 0.1, 100.0]))
            offset = draw(st.sampled_from([0.0, 1.0, -30.0]))
            model[spec.name] = (
                torch.randn(spec.shape, generator=rng, dtype=torch.float64) * scale + offset
            ).to(spec.dtype)
        else:
            raw = torch.randint(
                2 if spec.dtype == torch.bool else 256,
                (spec.size,),
                dtype=torch.uint8,
                generator=rng,
            )
            model[spec.name] = (
                raw.view(spec.dtype).reshape(spec.shape)
                if spec.size
                else torch.empty(spec.shape, dtype=spec.dtype)
            )
    return schema, model


def plain_bytes(schema: Schema, model: Model) -> bytes:
    """Serialize a model in the default encoding."""
    return b"".join(Plain().encode(schema, model))


def bits(value: Tensor) -> bytes:
    """Return a tensor's raw bits, so that NaN equals itself and 0 differs from -0."""
    return bytes(value.contiguous().reshape(-1).view(torch.uint8).tolist())


def same(left: dict[str, Tensor], right: dict[str, Tensor]) -> bool:
    """Whether two models are the same, bit for bit."""
    return list(left) == list(right) and all(
        (a.shape, a.dtype, bits(a)) == (b.shape, b.dtype, bits(b))
        for a, b in zip(left.values(), right.values(), strict=True)
    )
