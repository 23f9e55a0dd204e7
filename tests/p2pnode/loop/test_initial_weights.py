"""A newcomer adopts the creator's initial weights in any precision. Non-members get none."""

import asyncio
import math
import os
import subprocess
from dataclasses import replace
from pathlib import Path

import pytest
import torch
from torch import nn

import p2pnode
from p2pnode.config.invitation import decode
from p2pnode.monitoring.client import ask, fetch_status
from p2pnode.network.access.keyring import Keyring
from p2pnode.network.access.policy import Access
from p2pnode.network.libp2p.initial_weights import fetch_headers
from p2pnode.network.libp2p.plain_dial import DialIdentity
from p2pnode.protocols.membership.roster import Roster
from p2pnode.protocols.wire.identity import Identity
from p2pnode.storage.directory import INITIAL_WEIGHTS_FILE
from tests.support.errors import raises
from tests.support.processes import P2PNODE, environment
from tests.support.runs import run_directory
from tests.support.sites import ALONE, Captured, Site, real_nodes, take_step
from tests.support.waiting import wait_for

pytestmark = pytest.mark.long


def adapted(seed: int, dtype: torch.dtype) -> nn.Sequential:
    """Return a model with the common frozen base and a head initialized from this seed."""
    torch.manual_seed(0)
    base = nn.Linear(64, 64).requires_grad_(False)
    torch.manual_seed(seed)
    return nn.Sequential(base, nn.Linear(64, 4)).to(dtype)


def test_a_newcomer_with_another_seed_and_precision_learns_from_the_creator(
    ann: Site, bob: Site, capsys: Captured
) -> None:
    creator = ann.join(math.inf, adapted(1, torch.float32))
    newcomer = bob.join(math.inf, adapted(2, torch.bfloat16))
    assert torch.equal(newcomer.model[1].weight, creator.model[1].weight.bfloat16())
    assert "the run's weights" in capsys.readouterr().err
    optimizer = ann.make_optimizer()
    inputs = torch.randn(32, 64)

    def has_learned() -> bool:
        for _ in range(20):
            take_step(creator, optimizer, (creator.model(inputs) - 1).square().mean())
            newcomer.step()  # it learns nothing by itself
        return float((newcomer.model(inputs.bfloat16()).detach() - 1).square().mean()) < 0.1

    wait_for(has_learned, "the creator's work in the newcomer's model")
    newcomer.close()


def test_daemon_adopts_initial_weights_of_a_loop_and_non_member_gets_none(
    tmp_path: Path,
) -> None:
    # The model of the `digits` task.
    model = nn.Sequential(nn.Linear(64, 64), nn.ReLU(), nn.Linear(64, 10))
    with p2pnode.join(model, steps=math.inf, data_dir=tmp_path / "a", config=ALONE) as creator:
        forged = replace(decode(creator.invite()), secret=bytes(16))
        seed = os.urandom(32)
        admission = Access(
            Identity(seed),
            Keyring(forged.swarm, forged.swarm_id, (), forged),
            Roster(forged.swarm_id),
        )
        stranger = DialIdentity(seed, admission)
        answers, _ = asyncio.run(fetch_headers(stranger, forged.join, name=None, finished=()))
        assert {(answer.is_refused, answer.data) for answer in answers} == {(True, b"")}
        words = [
            *P2PNODE,
            "run",
            "--data-dir",
            str(tmp_path / "b"),
            "--listen",
            ALONE["listen"][0],
            "--join",
            creator.invite(),
        ]
        with subprocess.Popen(words, env=environment(), stdout=subprocess.PIPE) as daemon:
            try:
                assert daemon.stdout is not None
                assert daemon.stdout.readline()
                wait_for(lambda: fetch_status(tmp_path / "b").peers, "a link")
            finally:
                daemon.terminate()
    assert (run_directory(tmp_path / "b") / INITIAL_WEIGHTS_FILE).read_bytes() == (
        creator.run.directory / INITIAL_WEIGHTS_FILE
    ).read_bytes()


@real_nodes
def test_newcomer_fetches_initial_weights_from_another_member_if_the_inviter_is_offline(
    ann: Site, bob: Site, cat: Site, capsys: Captured
) -> None:
    models = [adapted(seed, torch.float32) for seed in (1, 2, 3)]
    with ann.join(math.inf, models[0]) as creator:
        bob.invitation = creator.invite()
        assert capsys.readouterr().err.count("works only on this machine") == 1
        bob.join(math.inf, models[1])
        wait_for(lambda: decode(creator.invite()).members, "an invitation that names Bob")
        wait_for(lambda: len(ask(bob.directory, {"do": "peers"})["roster"]) == 2, "the roster")
        cat.invitation = creator.invite()
    with bob.swarm, cat.join(math.inf, models[2]) as newcomer:
        wait_for(lambda: newcomer.status().peers, "a link")
    assert (newcomer.run.directory / INITIAL_WEIGHTS_FILE).read_bytes() == (
        creator.run.directory / INITIAL_WEIGHTS_FILE
    ).read_bytes()
    assert p2pnode.AlertCode.NOT_ADMITTED not in capsys.readouterr().err


def test_guest_with_another_model_is_refused_and_can_correct_it(ann: Site, bob: Site) -> None:
    creator = ann.join(math.inf, nn.Linear(2, 3))
    bob.invitation = ask(ann.directory, {"do": "invite", "uses": 1})["invitation"]
    with raises(p2pnode.ErrorCode.MODEL_MISMATCH, "model"):
        bob.join(math.inf, nn.Linear(2, 4))
    bob.join(math.inf, nn.Linear(2, 3)).close()
    assert [run.id for run in p2pnode.list_runs(data_dir=bob.directory)] == [creator.run.id]
