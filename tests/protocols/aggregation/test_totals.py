"""Totals stand for the members' headers, and are safe to compute with, whatever a peer sends."""

import math
import struct
from dataclasses import astuple, replace

import pytest

from p2pnode.protocols.aggregation.aggregator import COUNTED_POLLS
from p2pnode.protocols.aggregation.totals import AMOUNT_MAX, COUNT_MAX, TOTALS_BYTES, Totals
from p2pnode.protocols.aggregation.variates import LostVariates
from p2pnode.protocols.errors import RemoteError
from p2pnode.protocols.sparse.code import UpdateHeader

HONEST = UpdateHeader(samples=64, steps=10, total_steps=100, stride=0.5)


def totals_of(headers: list[UpdateHeader], previous: Totals) -> Totals:
    return sum((Totals.stated_in(header, previous) for header in headers), Totals())


def test_like_members_state_what_each_of_them_would() -> None:
    header = Totals.unpack(totals_of([HONEST] * 40, Totals()).pack()).header
    assert replace(header, samples=64) == HONEST


def test_a_minority_cannot_raise_the_usual_stride_without_bound() -> None:
    totals = totals_of([HONEST] * 40, Totals())
    for _ in range(100):
        totals = totals_of([HONEST] * 30 + [replace(HONEST, stride=1e9)] * 10, totals)
    assert totals.header.stride == pytest.approx(1.5 * HONEST.stride)


@pytest.mark.parametrize("amount", [math.nan, math.inf, -1.0])
def test_rejects_impossible_amounts(amount: float) -> None:
    with pytest.raises(RemoteError):
        Totals.unpack(bytes(TOTALS_BYTES - 4) + struct.pack(">f", amount))


@pytest.mark.parametrize("field", Totals.__match_args__)
def test_extreme_totals_can_be_added_and_sent_on(field: str) -> None:
    small = Totals(*[1] * 6, *[1e-45] * 11)
    is_count = isinstance(getattr(small, field), int)
    extreme = replace(small, **{field: COUNT_MAX if is_count else AMOUNT_MAX})
    totals = Totals.unpack((extreme + extreme).pack())
    assert all(map(math.isfinite, astuple(totals.for_trainer())))
    UpdateHeader.unpack(totals.header.pack())


@pytest.mark.parametrize(
    ("polls", "lost"),
    [
        ([Totals(corrected=75)], 0.25),
        ([Totals(corrected=125, renewed=25), Totals(corrected=125)], 0.0),
        ([Totals(corrected=100, renewed=25), Totals(corrected=100)], 0.2),
        ([Totals(corrected=50), Totals(corrected=100)], 0.0),
    ],
    ids=["a departure", "an arrival", "a restart", "a lost part"],
)
def test_notices_lost_variates(polls: list[Totals], lost: float) -> None:
    variates = LostVariates()
    for totals in [Totals(corrected=100), *polls, *polls[-1:] * COUNTED_POLLS]:
        variates.on_totals(totals)
    assert variates.lost_weight == pytest.approx(lost)
