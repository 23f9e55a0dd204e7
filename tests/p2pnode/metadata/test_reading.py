"""All members have the creator's metadata: a newcomer can read it, and is refused without it."""

import math
import shutil
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import nn

import p2pnode
from p2pnode import ErrorCode
from p2pnode.config.addresses import PUBLIC_NETWORK
from p2pnode.config.invitation import Invitation, decode, encode
from p2pnode.config.public_network import OPT_IN_HINT
from p2pnode.ipc.messages import TrainerSettings
from p2pnode.monitoring.client import ask
from p2pnode.network.access import key_file
from p2pnode.network.access.keyring import Keyring
from p2pnode.protocols.wire.identity import peer_text
from p2pnode.protocols.wire.members import EXPIRY_MAX
from p2pnode.storage.directory import INITIAL_WEIGHTS_FILE
from p2pnode.tasks.runner.session import TaskSession
from tests.support.core import identity
from tests.support.errors import raises
from tests.support.sites import ALONE
from tests.support.waiting import wait_for

CREATORS = {"words": ["the", "a", "thou"], "tokenizer": bytes(range(256)) * 200}
NEWCOMERS = {"words": ["the", "thou"], "tokenizer": CREATORS["tokenizer"]}


def task_with(metadata: dict[str, object]) -> p2pnode.Task:
    data = (torch.zeros(4, 2), torch.zeros(4, dtype=torch.long))
    return p2pnode.Task(
        model=nn.Linear(2, 3),
        train_data=data,
        test_data=data,
        loss=nn.functional.cross_entropy,
        optimizer=lambda parameters: torch.optim.SGD(parameters, 0.1),
        metadata=metadata,
    )


def creators_task(shard: p2pnode.Shard) -> p2pnode.Task:
    return task_with(p2pnode.swarm_metadata(default=CREATORS))


def newcomers_task(shard: p2pnode.Shard) -> p2pnode.Task:
    return task_with(p2pnode.swarm_metadata(default=NEWCOMERS))


def start_task(name: str, directory: Path) -> TaskSession:
    (directory / "blobs").mkdir(parents=True, exist_ok=True)
    settings = TrainerSettings(f"{__name__}:{name}", is_invited=True)
    return TaskSession(settings, directory / "blobs")


@pytest.mark.long
def test_a_newcomer_reads_the_creators_values_and_is_refused_with_others(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    first = tmp_path / "a"
    second = tmp_path / "b"
    metadata = p2pnode.swarm_metadata(default=CREATORS, data_dir=first)
    assert metadata == CREATORS
    with p2pnode.join(
        nn.Linear(2, 3), steps=math.inf, data_dir=first, config=ALONE, metadata=metadata
    ) as creator:
        invitation = ask(first, {"do": "invite", "uses": 1})["invitation"]
        assert decode(invitation).uses == 1
        forged = encode(replace(decode(invitation), secret=bytes(16)))
        with raises(ErrorCode.METADATA_UNAVAILABLE):
            p2pnode.swarm_metadata(invitation=forged, data_dir=second)

        monkeypatch.setenv("P2PNODE_JOIN", invitation)
        assert p2pnode.swarm_metadata(data_dir=tmp_path / "onlooker") == CREATORS
        with raises(ErrorCode.METADATA_MISMATCH):
            p2pnode.swarm_metadata(default={"misspelled": 1}, data_dir=second)
        with raises(ErrorCode.METADATA_MISMATCH) as refusal:
            p2pnode.join(
                nn.Linear(2, 2), steps=math.inf, data_dir=second, config=ALONE, metadata=NEWCOMERS
            )
        assert refusal.value.subject == "words"
        assert "words[1] is 'thou' here and 'a' there" in str(refusal.value)

        metadata = p2pnode.swarm_metadata(default=NEWCOMERS, data_dir=second)
        with p2pnode.join(
            nn.Linear(2, 3), steps=math.inf, data_dir=second, config=ALONE, metadata=metadata
        ) as new:
            wait_for(lambda: creator.status().peers, "a link")
            new.suspend()
        creator.suspend()

    for directory in (first, second):  # Nobody is online.
        assert p2pnode.swarm_metadata(default=NEWCOMERS, data_dir=directory) == CREATORS
    with raises(ErrorCode.METADATA_UNAVAILABLE):
        p2pnode.swarm_metadata(data_dir=tmp_path / "late", wait_s=0)
    assert start_task("newcomers_task", new.run.directory).data.task.metadata == CREATORS


@pytest.mark.usefixtures("lab")
@pytest.mark.long
def test_a_second_run_has_its_own_values(tmp_path: Path) -> None:
    def join(name: str, default: dict[str, Any], **options: Any) -> p2pnode.Swarm:
        options |= {"data_dir": tmp_path / name, "config": ALONE}
        used.append(p2pnode.swarm_metadata(default=default, **options))
        return p2pnode.join(nn.Linear(2, 3), steps=math.inf, metadata=used[-1], **options)

    used: list[dict[str, Any]] = []
    with join("a", CREATORS) as creator:
        join("b", NEWCOMERS, invitation=creator.invite()).suspend()
    # The guest could resume the first run, but the creator has moved on.
    with join("a", NEWCOMERS) as creator, join("b", CREATORS) as guest:
        assert guest.run.id == creator.run.id
        guest.close()
    assert used == [CREATORS, CREATORS, NEWCOMERS, NEWCOMERS]

    first, _ = p2pnode.list_runs(data_dir=tmp_path / "a")
    assert first.is_archived
    kept = p2pnode.swarm_metadata(run=first.label, continue_finished=True, data_dir=tmp_path / "a")
    assert kept == CREATORS


def stubborn_task(shard: p2pnode.Shard) -> p2pnode.Task:
    return task_with(NEWCOMERS)


def test_a_task_with_other_values_than_the_runs_does_not_start(tmp_path: Path) -> None:
    creator = start_task("creators_task", tmp_path / "a")
    newcomer = start_task("newcomers_task", tmp_path / "b")
    assert creator.ready().schema_digest != newcomer.ready().schema_digest
    shutil.copy(tmp_path / "a" / INITIAL_WEIGHTS_FILE, tmp_path / "b")
    with raises(ErrorCode.METADATA_MISMATCH):
        start_task("stubborn_task", tmp_path / "b")
    assert start_task("newcomers_task", tmp_path / "b").data.task.metadata == CREATORS


def test_invalid_values_are_rejected_before_a_node_starts(tmp_path: Path) -> None:
    with raises(ErrorCode.INVALID_VALUE):
        p2pnode.join(nn.Linear(2, 3), data_dir=tmp_path, metadata={"words": {"a", "set"}})


def impatient_task(shard: p2pnode.Shard) -> p2pnode.Task:
    return task_with(p2pnode.swarm_metadata(wait_s=0))


@pytest.mark.realtime
@pytest.mark.parametrize("opts_in", [True, False])
def test_task_uses_the_public_network_only_if_its_node_does(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, opts_in: bool
) -> None:
    inviter = identity(0).peer
    invitation = Invitation(
        "poems",
        bytes(8),
        inviter,
        (PUBLIC_NETWORK,),
        EXPIRY_MAX,
        bytes(16),
        bytes(16),
        1,
        bytes(64),
    )
    key_file.save(tmp_path, Keyring("poems", bytes(8), (), invitation))
    server = f"/ip4/127.0.0.1/tcp/1/p2p/{peer_text(identity(1).peer)}"
    monkeypatch.setenv("P2PNODE_PUBLIC_NETWORK", str(not opts_in).lower())  # A flag overrides it.
    monkeypatch.setenv("P2PNODE_PUBLIC_BOOTSTRAP", server)
    settings = TrainerSettings(
        f"{__name__}:impatient_task", is_invited=True, bootstrap=(server,) if opts_in else ()
    )
    (tmp_path / "blobs").mkdir()
    with raises(ErrorCode.METADATA_UNAVAILABLE) as raised:
        TaskSession(settings, tmp_path / "blobs")
    assert (OPT_IN_HINT in str(raised.value)) is not opts_in
