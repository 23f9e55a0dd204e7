"""When `join` returns, the model holds the swarm's current weights. Otherwise it raises."""

from __future__ import annotations

import copy
import math
import time
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import Tensor, nn

import p2pnode
from p2pnode.config.invitation import decode, encode
from p2pnode.errors import ErrorCode
from p2pnode.monitoring.client import ask
from p2pnode.network.access.key_file import create_swarm_ahead
from p2pnode.protocols.ledger.settings import SPARSE_CATCH_UP_MAX
from p2pnode.status.reach import list_endpoints
from tests.p2pnode.loop.test_swarm import ALONE, network, trained
from tests.support.errors import raises
from tests.support.waiting import COME_S, wait_for

pytestmark = pytest.mark.long


def join(model: nn.Module, directory: Path, **options: Any) -> p2pnode.Swarm:
    defaults = {"config": {**ALONE, "cycle_s": 0.05}, "timeout_s": COME_S}
    return p2pnode.join(model, steps=math.inf, data_dir=directory, **defaults | options)


def weights_of(model: nn.Module) -> Tensor:
    return nn.utils.parameters_to_vector(model.parameters()).detach()


def other_network() -> nn.Module:
    model = network()
    nn.utils.vector_to_parameters(weights_of(model) + 0.25, model.parameters())
    return model


def publish_and_pause(swarm: p2pnode.Swarm, updates: int) -> None:
    def has_published() -> bool:
        for _ in range(10):
            trained(swarm.model, swarm, 10)
            time.sleep(0.02)  # simulates the duration of the steps
        return swarm.status().ledger_entries > updates

    wait_for(has_published, "the updates")
    ask(swarm.directory, {"do": "pause"})
    wait_for(lambda: swarm.step() or swarm.status().ledger.settled, "the last round")


@pytest.mark.parametrize("needs_checkpoint", [False, True])
def test_a_newcomer_with_its_own_checkpoint_gets_the_shared_model_and_keeps_it_offline(
    needs_checkpoint: bool, tmp_path: Path
) -> None:
    with join(network(), tmp_path / "ann") as ann, ThreadPoolExecutor() as pool:
        publish_and_pause(ann, SPARSE_CATCH_UP_MAX if needs_checkpoint else 10)
        model = copy.deepcopy(ann.model)
        model.load_state_dict(ann._member.session.shared_weights())  # `shared` has no effect yet.
        shared = weights_of(model)
        invitation = ann.invite()
        if needs_checkpoint:  # Ann sends it although her script takes no steps.
            ask(ann.directory, {"do": "resume"})
            with join(network(), tmp_path / "carol", invitation=invitation) as carol:
                assert carol.status().ledger.adoptions == 1
                carol.close()
            publish_and_pause(ann, 0)
            later = network()
            later.load_state_dict(ann._member.session.shared_weights())
            shared = weights_of(later)

        joining = pool.submit(join, model, tmp_path / "bob", invitation=invitation)
        wait_for(lambda: ann.step() or joining.done(), "the join")
        with joining.result() as bob:
            torch.testing.assert_close(weights_of(model), shared)
            assert bob.status().ledger.adoptions == needs_checkpoint
            bob.close()

    with join(other_network(), tmp_path / "bob", continue_finished=True) as bob:
        torch.testing.assert_close(weights_of(bob.model), shared)


def test_a_first_join_waits_for_its_inviter_or_times_out(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    with join(network(), tmp_path / "ann") as ann:
        invitation = ann.invite()
    inviter = list_endpoints(decode(invitation).join)
    with raises(ErrorCode.JOIN_TIMED_OUT) as caught:
        join(other_network(), tmp_path / "bob", invitation=invitation, timeout_s=1)
    assert inviter in str(caught.value)

    capsys.readouterr()
    with ThreadPoolExecutor() as pool:
        joining = pool.submit(join, other_network(), tmp_path / "bob", invitation=invitation)
        wait_for(lambda: inviter in capsys.readouterr().err, "a notice of the wait")
        with join(network(), tmp_path / "ann") as ann, joining.result() as bob:
            torch.testing.assert_close(weights_of(bob.model), weights_of(ann.model))
            assert bob.status().peers == 1
            bob.close()
    assert p2pnode.AlertCode.NOT_ADMITTED not in capsys.readouterr().err


@pytest.mark.smoke
def test_a_wrong_invitation_or_model_raises_and_leaves_the_directory_usable(tmp_path: Path) -> None:
    with join(network(), tmp_path / "ann") as ann:
        invitation = ann.invite()
        forged = encode(replace(decode(invitation), secret=bytes(16)))
        with raises(ErrorCode.JOIN_REFUSED):
            join(network(), tmp_path / "bob", invitation=forged)
        for model, name in ((nn.Sequential(network()), "'0.0.bias'"), (network(3), "'2.bias'")):
            with raises(ErrorCode.MODEL_MISMATCH, "model") as caught:
                join(model, tmp_path / "bob", invitation=invitation)
            assert name in str(caught.value)
        with join(other_network(), tmp_path / "bob", invitation=invitation) as bob:
            torch.testing.assert_close(weights_of(bob.model), weights_of(ann.model))
            bob.close()


def test_a_creator_without_guests_starts_over_from_its_own_weights(tmp_path: Path) -> None:
    with join(network(), tmp_path / "ann") as trial:
        publish_and_pause(trial, 3)
    with (
        join(other_network(), tmp_path / "ann") as ann,
        join(network(), tmp_path / "bob", invitation=ann.invite()) as bob,
    ):
        for member in (ann, bob):
            torch.testing.assert_close(weights_of(member.model), weights_of(other_network()))
        bob.close()


def test_a_slow_download_shows_its_progress(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    """The download takes three times `NOTICE_INTERVAL_S`."""
    with (
        join(nn.Linear(500, 500), tmp_path / "ann", config={**ALONE, "max_upload": "100kB"}) as ann,
        join(nn.Linear(500, 500), tmp_path / "bob", invitation=ann.invite()) as bob,
    ):
        torch.testing.assert_close(weights_of(bob.model), weights_of(ann.model))
        assert "% of" in capsys.readouterr().err
        bob.close()


@pytest.mark.parametrize("mode", ["models", "modest", "scalars"])
def test_an_invitation_to_another_mode_raises_at_once_and_is_not_kept(
    mode: str, tmp_path: Path
) -> None:
    invitation = create_swarm_ahead(tmp_path / "daemon", "default", mode)
    with raises(ErrorCode.UNSUITABLE_MODE, "mode"):
        join(network(), tmp_path / "bob", invitation=invitation)
    join(network(), tmp_path / "bob").close()


def test_a_data_directory_of_another_mode_is_refused(tmp_path: Path) -> None:
    create_swarm_ahead(tmp_path, "default", "models")
    with raises(ErrorCode.UNSUITABLE_MODE, "mode"):
        join(network(), tmp_path)
