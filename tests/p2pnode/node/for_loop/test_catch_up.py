"""When `join` returns, the model holds the swarm's current weights. Otherwise it raises."""

import math
from dataclasses import replace
from pathlib import Path

import pytest
import torch
from torch import nn

import p2pnode
from p2pnode.config.invitation import decode, encode
from p2pnode.errors import ErrorCode
from p2pnode.monitoring.client import ask
from p2pnode.network.access.key_file import create_swarm_ahead
from p2pnode.status.reach import list_endpoints
from tests.support.errors import raises
from tests.support.sites import Captured, Site, network, real_nodes, train_until, weights_of
from tests.support.threads import in_thread
from tests.support.waiting import wait_for

pytestmark = pytest.mark.long

UPDATES = 20


def other_network() -> nn.Module:
    model = network()
    nn.utils.vector_to_parameters(weights_of(model) + 0.25, model.parameters())
    return model


def publish_and_pause(site: Site, updates: int) -> nn.Module:
    """Return the shared model, on which `Swarm.shared` has no effect yet."""
    swarm = site.swarm
    train_until([site], lambda: swarm.status().ledger_entries > updates, "the updates")
    ask(site.directory, {"do": "pause"})
    wait_for(lambda: swarm.step() or swarm.status().ledger.settled, "the last round")
    model = network()
    model.load_state_dict(swarm._member.session.shared_weights())
    return model


@pytest.mark.parametrize("needs_checkpoint", [False, True])
def test_a_newcomer_with_its_own_checkpoint_gets_the_shared_model_and_keeps_it_offline(
    needs_checkpoint: bool, ann: Site, bob: Site, cat: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    if needs_checkpoint:
        monkeypatch.setattr("p2pnode.protocols.ledger.settings.SPARSE_CATCH_UP_MAX", UPDATES)
    with ann.join(math.inf):
        model = publish_and_pause(ann, UPDATES)
        shared = weights_of(model)
        if needs_checkpoint:  # Ann sends it although her script takes no steps.
            ask(ann.directory, {"do": "resume"})
            with cat.join(math.inf) as swarm:
                assert swarm.status().ledger.adoptions == 1
            shared = weights_of(publish_and_pause(ann, 0))

        joining = in_thread(lambda: bob.join(math.inf, model))
        wait_for(lambda: ann.swarm.step() or joining.done(), "the join")
        with joining.result() as swarm:
            torch.testing.assert_close(bob.weights, shared)
            assert swarm.status().ledger.adoptions == needs_checkpoint

    with bob.join(math.inf, other_network(), continue_finished=True):
        torch.testing.assert_close(bob.weights, shared)


def test_a_first_join_waits_for_its_inviter_or_times_out(
    ann: Site, bob: Site, capsys: Captured
) -> None:
    with ann.join(math.inf) as swarm:
        bob.invitation = swarm.invite()
    inviter = list_endpoints(decode(bob.invitation).join)
    with raises(ErrorCode.JOIN_TIMED_OUT) as caught:
        bob.join(math.inf, other_network(), timeout_s=1)
    assert inviter in str(caught.value)

    capsys.readouterr()
    joining = in_thread(lambda: bob.join(math.inf, other_network()))
    wait_for(lambda: inviter in capsys.readouterr().err, "a notice of the wait")
    with ann.join(math.inf), joining.result() as swarm:
        torch.testing.assert_close(bob.weights, ann.weights)
        assert swarm.status().peers == 1
    assert p2pnode.AlertCode.NOT_ADMITTED not in capsys.readouterr().err


@pytest.mark.smoke
def test_a_wrong_invitation_or_model_raises_and_leaves_the_directory_usable(
    ann: Site, bob: Site
) -> None:
    with ann.join(math.inf) as swarm:
        invitation = swarm.invite()
        bob.invitation = encode(replace(decode(invitation), secret=bytes(16)))
        with raises(ErrorCode.JOIN_REFUSED):
            bob.join(math.inf)
        bob.invitation = invitation
        for model, name in ((nn.Sequential(network()), "'0.0.bias'"), (network(3), "'2.bias'")):
            with raises(ErrorCode.MODEL_MISMATCH, "model") as caught:
                bob.join(math.inf, model)
            assert name in str(caught.value)
        with bob.join(math.inf, other_network()):
            torch.testing.assert_close(bob.weights, ann.weights)


def test_a_creator_without_guests_starts_over_from_its_own_weights(ann: Site, bob: Site) -> None:
    with ann.join(math.inf):
        publish_and_pause(ann, 3)
    with ann.join(math.inf, other_network()), bob.join(math.inf):
        for site in (ann, bob):
            torch.testing.assert_close(site.weights, weights_of(other_network()))


@real_nodes
def test_a_slow_download_shows_its_progress(ann: Site, bob: Site, capsys: Captured) -> None:
    """The download takes three times `NOTICE_INTERVAL_S`."""
    with (
        ann.join(math.inf, nn.Linear(500, 500), config={"max_upload": "100kB"}),
        bob.join(math.inf, nn.Linear(500, 500)),
    ):
        torch.testing.assert_close(bob.weights, ann.weights)
        assert "% of" in capsys.readouterr().err


@pytest.mark.parametrize("mode", ["models", "modest", "scalars"])
def test_an_invitation_to_another_mode_raises_at_once_and_is_not_kept(
    mode: str, ann: Site, tmp_path: Path
) -> None:
    ann.invitation = create_swarm_ahead(tmp_path / "daemon", "default", mode)
    with raises(ErrorCode.UNSUITABLE_MODE, "mode"):
        ann.join(math.inf)
    ann.invitation = None
    ann.join(math.inf).close()


def test_a_data_directory_of_another_mode_is_refused(ann: Site) -> None:
    create_swarm_ahead(ann.directory, "default", "models")
    with raises(ErrorCode.UNSUITABLE_MODE, "mode"):
        ann.join(math.inf)
