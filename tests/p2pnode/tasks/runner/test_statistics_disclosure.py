"""Statistics are shown before they are published, and withheld if they reveal too much."""

import math
from typing import Any

import pytest
import torch

from p2pnode import ErrorCode
from p2pnode.ipc.statistics import StatisticsDisclosure
from tests.support.errors import raises


def test_the_first_record_is_shown_without_its_rare_names() -> None:
    shown: list[str] = []
    disclosure = StatisticsDisclosure(is_private=False, show=shown.append)
    values = {"common": torch.tensor(1234.5, requires_grad=True), "rare": 4}
    statistics = disclosure.filter("label", values, count=9, counts={"rare": 4})
    assert statistics is not None
    assert statistics.to_dict() == {"common": (1234.5,)}
    assert "1234.5" in shown[0]
    shown.clear()
    disclosure.filter("label", values, count=10, counts={"rare": 4})
    assert not shown


@pytest.mark.parametrize(("is_private", "count"), [(True, 1000), (False, 4)])
def test_a_withheld_record_is_reported(is_private: bool, count: int) -> None:
    shown: list[str] = []
    disclosure = StatisticsDisclosure(is_private=is_private, show=shown.append)
    assert disclosure.filter("label", {"x": 1}, count=count) is None
    assert len(shown) == 1


@pytest.mark.parametrize(
    "arguments",
    [
        {"count": -1},
        {"count": 7.5},
        {"counts": {"misspelled": 1}},
        {"values": [1]},
        {"values": {1: 1}},
        {"values": {"x": math.nan}},
        {"values": {"x": "1"}},
        {"values": {"x": []}},
        {"values": {"x": [[1], [1, 2]]}},
        {"values": {"x": torch.ones(25_000)}},
    ],
)
def test_invalid_arguments_are_refused(arguments: dict[str, Any]) -> None:
    valid: dict[str, Any] = {"label": "label", "values": {"x": 1}, "count": 9}
    with raises(ErrorCode.INVALID_VALUE):
        StatisticsDisclosure(is_private=False, show=print).filter(**(valid | arguments))


def test_a_quiet_member_sees_only_what_is_withheld() -> None:
    shown: list[str] = []
    disclosure = StatisticsDisclosure(is_private=False, show=shown.append, shows_sent=False)
    assert disclosure.filter("rounds", {"tags": 7.8e13}, count=10) is not None
    assert shown == []
    assert disclosure.filter("rounds", {"tags": 1}, count=1) is None
    assert len(shown) == 1
