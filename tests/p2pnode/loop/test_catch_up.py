"""`join` applies what peers have already learned, before the loop's first step."""

from __future__ import annotations

from pathlib import Path

import pytest
from torch import nn

import p2pnode
from p2pnode.loop import catch_up
from tests.p2pnode.loop.test_swarm import ALONE, INPUTS, LABELS, network, trained
from tests.support.waiting import COME_S, wait_for


@pytest.mark.long
def test_a_late_newcomer_has_the_shared_model_before_its_first_step(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(catch_up, "CONNECT_S_MAX", COME_S)
    monkeypatch.setattr(catch_up, "CATCH_UP_S_MAX", COME_S)
    creator_model = network()
    newcomer_model = network()
    with p2pnode.join(creator_model, data_dir=tmp_path / "a", config=ALONE) as creator:

        def has_published() -> bool:
            trained(creator_model, creator, 100)
            ledger = creator.status().ledger
            return ledger is not None and ledger.own_steps > 10

        wait_for(has_published, "the creator's updates")
        with p2pnode.join(
            newcomer_model, invitation=creator.invite(), data_dir=tmp_path / "b", config=ALONE
        ) as newcomer:
            losses = [
                nn.functional.cross_entropy(model(INPUTS), LABELS)
                for model in (newcomer_model, network())
            ]
            assert losses[0] < 0.5 * losses[1]
            newcomer.close(keep=True)
