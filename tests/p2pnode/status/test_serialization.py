"""Conversion of records to and from JSON."""

import json
from collections.abc import Mapping
from dataclasses import dataclass, field
from enum import StrEnum

import numpy as np
import pytest

from p2pnode.status.serialization import from_json, to_json


class Color(StrEnum):
    RED = "red"
    BLUE = "blue"


@dataclass(frozen=True, kw_only=True)
class Leaf:
    weight: float
    color: Color | None = None


@dataclass(frozen=True, kw_only=True)
class Tree:
    name: str
    leaves: tuple[Leaf, ...] = ()
    counts: Mapping[Color, int] = field(default_factory=dict)
    top: Leaf | None = None


def test_round_trip_restores_values_and_types() -> None:
    tree = Tree(name="oak", leaves=(Leaf(weight=0.5, color=Color.RED),), counts={Color.BLUE: 2})
    encoded = json.loads(json.dumps(to_json(tree)))
    assert encoded == {
        "name": "oak",
        "leaves": [{"weight": 0.5, "color": "red"}],
        "counts": {"blue": 2},
        "top": None,
    }
    decoded = from_json(Tree, encoded)
    assert decoded == tree
    assert decoded.leaves[0].color is Color.RED
    assert next(iter(decoded.counts)) is Color.BLUE


def test_numpy_float_becomes_a_plain_float() -> None:
    assert type(to_json(Leaf(weight=np.float64(0.5)))["weight"]) is float


def test_ignores_unknown_keys_and_fills_in_defaults() -> None:
    decoded = from_json(Tree, {"name": "oak", "height": 3, "top": {"weight": 1}})
    assert decoded == Tree(name="oak", top=Leaf(weight=1.0))


@pytest.mark.parametrize(
    ("value", "location"),
    [
        ([], "object"),
        ({}, "name"),
        ({"name": None}, "name"),
        ({"name": "oak", "leaves": "abc"}, "leaves"),
        ({"name": "oak", "top": {"weight": "heavy"}}, "top.weight"),
        ({"name": "oak", "counts": {"green": 1}}, "green"),
    ],
)
def test_rejects_a_wrong_value_and_names_its_location(value: object, location: str) -> None:
    with pytest.raises(ValueError, match=location):
        from_json(Tree, value)
