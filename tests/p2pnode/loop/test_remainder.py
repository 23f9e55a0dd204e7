"""Closing never loses a loop's training: not to the limits of updates, and not to SIGKILL."""

from __future__ import annotations

import math
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import psutil
import pytest
import torch
from safetensors.torch import load_file
from torch import nn
from torch.nn.functional import mse_loss

import p2pnode
from p2pnode.loop import ending
from p2pnode.protocols.sparse import model as sparse_model
from p2pnode.protocols.sparse import scales
from p2pnode.protocols.wire.identity import author_of
from p2pnode.storage.directory import LOCAL_MODEL_FILE
from tests.p2pnode.loop.test_swarm import ALONE
from tests.support.scripts import forked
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
    target: float, tmp_path: Path
) -> None:
    with ExitStack() as stack:
        ours, peer = trained_pair(target, tmp_path, stack)
        local = ours.loop.parameters.copy()
        ours.finish(peer)
        assert ours.shared.mean() < 0.75 * target
        peer.finish(ours)
        torch.testing.assert_close(ours.shared, local["weight"], rtol=0.03, atol=0)


# With real nodes


def join(directory: Path, invitation: str | None = None, **options: Any) -> p2pnode.Swarm:
    config = {**ALONE, "checkpoint_every_s": 3600}
    return p2pnode.join(
        nn.Linear(20, 1),
        steps=math.inf,
        data_dir=directory,
        invitation=invitation,
        config=config,
        **options,
    )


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
def test_a_regression_in_dollars_ends_with_the_shared_model(tmp_path: Path) -> None:
    with join(tmp_path / "ann") as ann, join(tmp_path / "bob", ann.invite()) as bob:
        wait_for(lambda: ann.status().peers and bob.status().peers, "a connection")

        def has_trained_enough() -> bool:
            """The shared model may overshoot while the scales grow, for about 13 updates each."""
            train([ann, bob], unit=1000)
            ledgers = (swarm.status().ledger for swarm in (ann, bob))
            return all(ledger is not None and ledger.own_steps >= 20 for ledger in ledgers)

        wait_for(has_trained_enough, "twenty updates of each member")
    assert all(swarm.close().is_shared for swarm in (ann, bob))
    assert all(relative_loss(swarm, unit=1000) < 1e-3 for swarm in (ann, bob))


@pytest.mark.long
def test_a_loop_whose_updates_cannot_carry_its_training_saves_its_local_model(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    for module in (scales, sparse_model):
        monkeypatch.setattr(module, "SHIFT_MAX", 0)
    with join(tmp_path / "ann") as ann, join(tmp_path / "bob", ann.invite()) as bob:
        train([ann, bob], unit=100_000)
        ann.close()
    assert bob.close().is_shared
    with join(tmp_path / "bob", continue_finished=True):  # This replaces its checkpoints.
        pass
    bob.model.load_state_dict(load_file(bob.run.directory / LOCAL_MODEL_FILE))
    assert relative_loss(bob, unit=100_000) < 1e-3


@pytest.mark.long
def test_a_later_guest_gets_what_the_creator_learned_alone(tmp_path: Path) -> None:
    with join(tmp_path / "ann") as ann:
        train([ann])
    with (
        join(tmp_path / "ann", continue_finished=True) as ann,
        join(tmp_path / "bob", ann.invite()) as bob,
    ):
        assert relative_loss(bob) < 0.01
        bob.close()


def train_and_die_while_waiting(directory: Path, invitation: str) -> None:
    def die(*arguments: object) -> None:
        for process in (*psutil.Process().children(), psutil.Process()):
            process.kill()

    pytest.MonkeyPatch().setattr(ending.Ending, "wait_for_end", die)
    swarm = join(directory, invitation)
    train([swarm])
    swarm.close()


@pytest.mark.long
def test_resumes_its_training_after_sigkill_while_close_waits(tmp_path: Path) -> None:
    with join(tmp_path / "ann") as ann:
        arguments = (tmp_path / "bob", ann.invite())
        with forked(train_and_die_while_waiting, *arguments, output=tmp_path / "out") as [victim]:
            wait_for(lambda: not victim.is_alive(), "the kill")
    with join(tmp_path / "bob") as bob:
        assert bob.steps == 100
        assert relative_loss(bob) < 0.01
