"""Members publish sums over their data, and each reads the same totals."""

from __future__ import annotations

from pathlib import Path

import pytest
import torch
from torch import nn

import p2pnode
from p2pnode import ErrorCode
from p2pnode.protocols.presence.sums_mode import TOPICS_MAX
from tests.p2pnode.loop.test_swarm import ALONE
from tests.support.errors import raises
from tests.support.waiting import wait_for


@pytest.mark.long
def test_two_members_read_the_same_totals(tmp_path: Path) -> None:
    prototypes = torch.randn(20, 512, dtype=torch.float64)
    with p2pnode.join(
        nn.Linear(2, 3), data_dir=tmp_path / "a", config={**ALONE, "name": "a"}
    ) as first:
        assert first.publish_sums("inputs", {"all": prototypes, "cats": 7}, count=10)
        with p2pnode.join(
            nn.Linear(2, 3),
            invitation=first.invite(),
            data_dir=tmp_path / "b",
            config={**ALONE, "name": "b"},
        ) as second:
            second.publish_sums("inputs", {"all": prototypes, "dogs": [1, 2]}, count=5, about="x")
            wait_for(
                lambda: first.sums("inputs").count == second.sums("inputs").count == 15,
                "both records",
            )
            for sums in (first.sums("inputs"), second.sums("inputs")):
                assert set(sums.members) == {"a", "b"}
                assert torch.equal(sums.totals["all"], 2 * prototypes)
                assert sums.totals["cats"].item() == 7
                assert sums.totals["dogs"].tolist() == [1, 2]
            assert set(first.sums("inputs", about="x").members) == {"b"}
            second.close(keep=True)
        assert first.sums("inputs").count == 15, "a record outlasts its author"

        for number in range(TOPICS_MAX - 1):
            first.publish_sums(f"topic {number}", {}, count=5)
        with raises(ErrorCode.INVALID_VALUE):
            first.publish_sums("one too many", {}, count=5)
        first.close(keep=True)
