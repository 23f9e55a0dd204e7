"""A loop with Opacus' `make_private` beside a loop without."""

from __future__ import annotations

import time
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import p2pnode
from tests.p2pnode.own_loop.test_swarm import ALONE
from tests.support.waiting import wait_for

pytestmark = [pytest.mark.long, pytest.mark.filterwarnings("ignore:Secure RNG", "ignore:Full backward hook")]


def private_loop(**options: Any) -> tuple[Any, ...]:
    from opacus import PrivacyEngine

    torch.manual_seed(0)
    model, engine = nn.Linear(8, 2), PrivacyEngine(accountant="rdp")
    loader = DataLoader(TensorDataset(torch.randn(640, 8), torch.arange(640) % 2), 32, generator=torch.Generator().manual_seed(0))
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    return engine, *engine.make_private(
        module=model, optimizer=optimizer, data_loader=loader, noise_multiplier=1.5, max_grad_norm=1, **options
    )


@pytest.mark.parametrize("protocol", ["sparse", "models"])
def test_peers_get_the_steps_within_the_budget_and_no_later_one(
    protocol: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    (engine, model, optimizer, loader), theirs, config = private_loop(), nn.Linear(8, 2), {**ALONE, "cycle_s": 0.05}
    private = {**config, "private": {"epsilon": 3}}
    with (
        p2pnode.join(theirs, data_dir=tmp_path / "lab", config={**config, "protocol": protocol}) as lab,
        p2pnode.join(model, invitation=lab.invite(), data_dir=tmp_path / "clinic", config=private) as clinic,
    ):
        assert 0 not in (torch.initial_seed(), loader.batch_sampler.generator.initial_seed())

        def epoch() -> None:
            for inputs, labels in loader:
                optimizer.zero_grad()
                (loss := nn.functional.cross_entropy(model(inputs), labels)).backward()
                optimizer.step()
                if engine.get_epsilon(1e-5) > 3.05:
                    model._module.bias.data += 5  # as if it had learned a secret
                clinic.step(loss)
                lab.step()
                time.sleep(0.005)  # as long as a step takes elsewhere

        first = theirs.weight.detach().clone()
        wait_for(lambda: clinic.status()["privacy"]["state"] == "learning", "the lab's answer")
        wait_for(lambda: epoch() or clinic.status()["privacy"]["state"] == "spent", "the end of the budget")
        theirs.weight.data += 0.01
        merges = clinic.status()["merges"]
        wait_for(lambda: epoch() or clinic.status()["merges"] > merges + 3, "the lab's work")
        assert not torch.allclose(theirs.weight, first + 0.01, atol=0.01), "the lab has learned from the clinic"
        assert theirs.bias.abs().max() < 2
    assert "the privacy budget of epsilon 3 is spent" in capsys.readouterr().err
    later = private_loop()
    with p2pnode.join(later[1], data_dir=tmp_path / "clinic", config={**ALONE, "private": {"epsilon": 900}}) as again:
        assert again.status()["privacy"]["epsilon"] == pytest.approx(engine.get_epsilon(1e-5), rel=0.01), "all steps are kept"
        later[2].original_optimizer.step()
        wait_for(lambda: again.status()["privacy"]["epsilon"] == 1000, "the end of all promises")
    assert "without Opacus" in capsys.readouterr().err
    with pytest.raises(p2pnode.ConfigError, match="was private"):
        p2pnode.join(later[1], data_dir=tmp_path / "clinic", config=ALONE)


def test_a_loop_whose_steps_cannot_be_counted_is_refused(tmp_path: Path) -> None:
    with pytest.raises(p2pnode.ConfigError, match="make_private before join"):
        p2pnode.join(nn.Linear(8, 2), data_dir=tmp_path, config={**ALONE, "private": {"epsilon": 3}})
    loop = private_loop(poisson_sampling=False)
    with pytest.raises(p2pnode.ConfigError, match="poisson_sampling"):
        p2pnode.join(loop[1], data_dir=tmp_path, config=ALONE)
