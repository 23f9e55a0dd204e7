"""The contract of every registered encoding, for any model and for untrusted bytes."""

import math

import pytest
import torch
from hypothesis import assume, example, given, settings
from hypothesis import strategies as st
from torch import Tensor, nn

from p2pnode.protocols.encoding import ENCODINGS, encoding_named
from p2pnode.protocols.encoding.base import Encoding
from p2pnode.protocols.encoding.tensors import (
    FLOATS,
    Model,
    ModelError,
    Schema,
    check,
    check_form,
    check_names,
    schema_of,
    state_of,
)
from tests.support.schemas import models, same

each_encoding = pytest.mark.parametrize(
    "encoding", [encoding_named(name) for name in ENCODINGS], ids=list(ENCODINGS)
)
# The largest error of an element, relative to the largest magnitude in its tensor.
ERRORS_MAX = {
    "plain": 0.0,
    "int8": 0.51 / 127 + 2**-9,  # Half a step, plus the rounding of the scale and of bfloat16.
}
examples = settings(deadline=None, max_examples=12)
Drawn = tuple[Schema, dict[str, Tensor]]
LINEAR = schema_of(nn.Linear(3, 2)), state_of(nn.Linear(3, 2))


def sent(encoding: Encoding, schema: Schema, model: Model) -> bytes:
    return b"".join(encoding.encode(schema, model))


def received(encoding: Encoding, schema: Schema, data: bytes) -> dict[str, Tensor] | None:
    """Decode `data`, or return None if it is rejected. Any other exception fails the test."""
    try:
        model = dict(encoding.decode(schema, data))
    except ModelError:
        return None
    check_names(schema, model)
    for spec in schema.tensors:
        check_form(spec, model[spec.name])
    return model


@each_encoding
@examples
@given(models())
def test_round_trip_stays_within_the_error_bound(encoding: Encoding, drawn: Drawn) -> None:
    schema, model = drawn
    there = received(encoding, schema, sent(encoding, schema, model))
    assert there is not None
    check(schema, there)
    if ERRORS_MAX[encoding.name] == 0:
        assert same(there, model)
    for spec in schema.tensors:
        original = model[spec.name]
        decoded = there[spec.name]
        if spec.dtype not in FLOATS:
            assert torch.equal(original, decoded), (
                "integers are counters and indices: these arrive exactly"
            )
        elif spec.numel:
            assert float((decoded.double() - original.double()).abs().max()) <= ERRORS_MAX[
                encoding.name
            ] * float(original.double().abs().max())


@each_encoding
@examples
@given(models())
def test_encoding_is_deterministic_and_within_size_max(encoding: Encoding, drawn: Drawn) -> None:
    schema, model = drawn
    data = sent(encoding, schema, model)
    assert len(data) <= encoding.size_max(schema)
    assert data == sent(
        encoding, schema, {name: value.clone() for name, value in reversed(model.items())}
    )


@each_encoding
@examples
@given(models())
def test_inputs_are_not_modified(encoding: Encoding, drawn: Drawn) -> None:
    schema, model = drawn
    before = {name: value.clone() for name, value in model.items()}
    data = sent(encoding, schema, model)
    kept = bytes(bytearray(data))
    for value in dict(encoding.decode(schema, data)).values():
        value.fill_(1)  # A merge rule may do this.
    assert same(model, before)
    assert data == kept


@each_encoding
@examples
@given(models(), st.data())
def test_truncated_or_extended_data_is_refused(
    encoding: Encoding, drawn: Drawn, data: st.DataObject
) -> None:
    schema, model = drawn
    whole = sent(encoding, schema, model)
    assume(whole)
    assert received(encoding, schema, whole[: data.draw(st.integers(0, len(whole) - 1))]) is None
    assert received(encoding, schema, whole + bytes(data.draw(st.integers(1, 9)))) is None
    assert received(encoding, schema, whole + bytes(encoding.size_max(schema))) is None


@each_encoding
@examples
@given(models(), st.data())
def test_damaged_data_is_refused_or_decodes(
    encoding: Encoding, drawn: Drawn, data: st.DataObject
) -> None:
    """The decoded values may be arbitrary; they are checked before a merge."""
    schema, model = drawn
    whole = bytearray(sent(encoding, schema, model))
    assume(whole)
    for _ in range(data.draw(st.integers(1, 5))):
        whole[data.draw(st.integers(0, len(whole) - 1))] = data.draw(st.integers(0, 255))
    received(encoding, schema, bytes(whole))


@each_encoding
@examples
@given(st.binary(max_size=80))
@example(bytes(32))
def test_arbitrary_bytes_are_refused_or_decode(encoding: Encoding, data: bytes) -> None:
    received(encoding, LINEAR[0], data)


@each_encoding
@pytest.mark.parametrize("value", [math.nan, math.inf, -math.inf])
def test_non_finite_values_are_detected(encoding: Encoding, value: float) -> None:
    """Either the encoding or the check before a merge detects them. They never become finite."""
    schema, model = LINEAR
    poisoned = {**model, "bias": torch.tensor([1.0, value])}
    with pytest.raises(ModelError):
        check(schema, dict(encoding.decode(schema, sent(encoding, schema, poisoned))))


@each_encoding
def test_a_model_of_another_schema_is_refused(encoding: Encoding) -> None:
    schema, model = LINEAR
    for wrong in (
        {},
        {**model, "x": model["bias"]},
        {**model, "bias": model["weight"]},
        {**model, "bias": model["bias"].half()},
    ):
        with pytest.raises(ModelError):
            sent(encoding, schema, wrong)


@each_encoding
def test_memory_layout_does_not_affect_the_bytes(encoding: Encoding) -> None:
    module = nn.Conv2d(3, 4, 5)
    schema = schema_of(module)
    state = state_of(module)
    weight = module.weight.to(memory_format=torch.channels_last)
    assert sent(encoding, schema, state | {"weight": weight}) == sent(encoding, schema, state)


def test_half_precision_is_no_larger_than_full_precision() -> None:
    """Many pretrained models are loaded in half precision."""
    module = nn.Linear(64, 64)
    encoding = encoding_named("int8")
    whole = len(sent(encoding, schema_of(module), state_of(module)))
    for dtype in (torch.bfloat16, torch.float16):
        half = module.to(dtype)
        assert len(sent(encoding, schema_of(half), state_of(half))) <= whole


@pytest.mark.parametrize("name", ENCODINGS)
def test_encodings_are_registered_by_name(name: str) -> None:
    assert encoding_named(name).name == name
