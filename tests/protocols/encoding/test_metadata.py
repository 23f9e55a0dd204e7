"""Metadata is validated, compared by value, and named in a refusal."""

from contextlib import suppress
from dataclasses import replace

import msgpack
import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st
from torch import nn

from p2pnode.protocols.encoding.metadata import BYTES_MAX, CONTAINERS_MAX, Metadata
from p2pnode.protocols.encoding.outline import difference, outline_text
from p2pnode.protocols.encoding.tensors import Schema, schema_of
from p2pnode.protocols.wire.limits import TEXT_BYTES_MAX


def schema_with(**values: object) -> Schema:
    return replace(schema_of(nn.Linear(2, 2)), metadata=Metadata.of(values))


def test_values_survive_the_transfer_in_their_order() -> None:
    values = {"ids": {"the": 0, "a": 1}, "labels": {1: "b", 0: "a"}, "model": b"\xff", "no": None}
    received = Metadata.decode(Metadata.of(values).encoded).to_dict()
    assert repr(received) == repr(values)


def test_equal_values_in_other_forms_are_equal() -> None:
    first = schema_with(columns=["a", "b"], ids={"x": 0, "y": 1}, size=2)
    second = schema_with(size=2.0, ids={"y": np.int64(1), "x": 0}, columns=np.array(["a", "b"]))
    assert first.digest == second.digest != schema_with().digest


@pytest.mark.parametrize(
    ("here", "there", "expected"),
    [
        (["a", "b"], ["a", "c"], "v[1] is 'b' here and 'c' there"),
        (["a"], ["a", "c"], "v has 1 items here and 2 there"),
        ({"x": {"a": 1}}, {"x": {"a": 2}}, "v['x']['a'] is 1 here and 2 there"),
        ({"a": 1}, {"a": 1, "b": 2}, "v['b'] is missing here"),
        (bytes(50) + b"a", bytes(50) + b"\x1b", "v[50:70] is b'a' here and b'\\x1b' there"),
    ],
)
def test_the_first_difference_is_named(here: object, there: object, expected: str) -> None:
    assert Metadata.of({"v": here}).difference(Metadata.of({"v": there})) == ("v", expected)


@pytest.mark.parametrize(
    "values", [["a"], {"a; b": 1}, {"v": {"a"}}, {"v": {(1, 2): 3}}, {"v": 1 << 70}]
)
def test_invalid_values_are_rejected(values: object) -> None:
    with pytest.raises(ValueError, match="expected"):
        Metadata.of(values)


@pytest.mark.slow
def test_sizes_are_limited() -> None:
    with pytest.raises(ValueError, match="at most"):
        Metadata.of({"v": bytes(BYTES_MAX)})
    with pytest.raises(ValueError, match="at most"):
        Metadata.decode(msgpack.packb({"v": [[]] * CONTAINERS_MAX}))


@given(st.binary(max_size=30))
def test_a_peers_bytes_raise_only_value_error(data: bytes) -> None:
    with suppress(ValueError):
        Metadata.decode(b"\x81\xa1v" + data)


@pytest.mark.parametrize("other", [{"columns": 1}, {"columns": 1, "words": ["b"]}])
def test_both_sides_of_a_refused_link_name_the_value(other: dict[str, object]) -> None:
    outlines = (schema_with(columns=1, words=["a"]).outline, schema_with(**other).outline)
    for local, remote in (outlines, outlines[::-1]):
        assert "'words'" in difference(local, outline_text(remote, TEXT_BYTES_MAX)).text
