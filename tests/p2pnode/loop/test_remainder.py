"""Closing never loses a loop's training: not to the limits of updates, and not to SIGKILL."""

import math
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest
import torch
from safetensors.torch import load_file
from torch import nn
from torch.nn.functional import mse_loss

import p2pnode
from p2pnode.loop.methods import ending
from p2pnode.protocols.sparse import model as sparse_model
from p2pnode.protocols.sparse import scales
from p2pnode.protocols.wire.identity import author_of
from p2pnode.storage.directory import LOCAL_MODEL_FILE
from tests.support.scripts import forked, kill_with_node
from tests.support.sites import Site, real_nodes
from tests.support.sparse_loop import Loop
from tests.support.waiting import wait_for

FLATS = torch.randn(200, 20, generator=torch.Generator().manual_seed(0))
RENTS = 1.5 + 0.1 * FLATS.sum(1, keepdim=True)


def trained_pair(target: float, directory: Path, stack: ExitStack) -> list[Loop]:
    pair = [Loop(author, target, directory, stack).restore() for author in (1, 2)]
    for loop, peer in (pair, reversed(pair)):
        loop.peers = (author_of(peer.log),)
    for loop in pair * 200:
        loop.step()
    return pair


@pytest.mark.parametrize("target", [0.1, 20.0])
def test_the_shared_model_is_behind_until_both_remainders_are_published(
    target: float, tmp_path: Path, stack: ExitStack
) -> None:
    ours, peer = trained_pair(target, tmp_path, stack)
    local = ours.loop.parameters.copy()
    ours.finish(peer)
    assert ours.shared.mean() < 0.75 * target
    peer.finish(ours)
    torch.testing.assert_close(ours.shared, local["weight"], rtol=0.03, atol=0)


# With nodes


def join(site: Site, **options: Any) -> p2pnode.Swarm:
    return site.join(math.inf, nn.Linear(20, 1), config={"checkpoint_every_s": 3600}, **options)


def relative_loss(swarm: p2pnode.Swarm, unit: float = 1.0) -> float:
    return float(mse_loss(swarm.model(FLATS).detach() / unit, RENTS))


def train(swarms: list[p2pnode.Swarm], unit: float = 1.0) -> None:
    for swarm in swarms * 100:
        loss = mse_loss(swarm.model(FLATS), unit * RENTS)
        swarm.model.zero_grad()
        loss.backward()
        for parameter in swarm.model.parameters():
            parameter.data -= 0.05 * parameter.grad
        swarm.step(loss)


@pytest.mark.smoke
def test_a_regression_in_dollars_ends_with_the_shared_model(ann: Site, bob: Site) -> None:
    with join(ann) as creator, join(bob) as guest:
        wait_for(lambda: creator.status().peers and guest.status().peers, "a connection")

        def has_trained_enough() -> bool:
            """The shared model may overshoot while the scales grow, for about 13 updates each."""
            train([creator, guest], unit=1000)
            ledgers = (swarm.status().ledger for swarm in (creator, guest))
            return all(ledger is not None and ledger.own_steps >= 20 for ledger in ledgers)

        wait_for(has_trained_enough, "twenty updates of each member")
    assert all(swarm.close().is_shared for swarm in (creator, guest))
    assert all(relative_loss(swarm, unit=1000) < 1e-3 for swarm in (creator, guest))


@pytest.mark.long
def test_a_loop_whose_updates_cannot_carry_its_training_saves_its_local_model(
    ann: Site, bob: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    for module in (scales, sparse_model):
        monkeypatch.setattr(module, "SHIFT_MAX", 0)
    with join(ann) as creator, join(bob) as guest:
        train([creator, guest], unit=100_000)
        creator.close()
    assert guest.close().is_shared
    with join(bob, continue_finished=True):  # This replaces its checkpoints.
        pass
    guest.model.load_state_dict(load_file(guest.run.directory / LOCAL_MODEL_FILE))
    assert relative_loss(guest, unit=100_000) < 1e-3


@pytest.mark.long
def test_a_later_guest_gets_what_the_creator_learned_alone(ann: Site, bob: Site) -> None:
    with join(ann) as creator:
        train([creator])
    with join(ann, continue_finished=True) as creator, join(bob) as guest:
        assert relative_loss(guest) < 0.01
        guest.close()


def train_and_die_while_waiting(site: Site) -> None:
    pytest.MonkeyPatch().setattr(ending.Ending, "wait_for_end", kill_with_node)
    swarm = join(site)
    train([swarm])
    swarm.close()


@real_nodes
@pytest.mark.long
def test_resumes_its_training_after_sigkill_while_close_waits(
    ann: Site, bob: Site, tmp_path: Path
) -> None:
    with join(ann), forked(train_and_die_while_waiting, bob, output=tmp_path / "out") as [victim]:
        wait_for(lambda: not victim.is_alive(), "the kill")
    with join(Site(bob.directory)) as guest:
        assert guest.steps == 100
        assert relative_loss(guest) < 0.01
