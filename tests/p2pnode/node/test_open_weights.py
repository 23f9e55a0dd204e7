"""Members of an open swarm agree on initial weights, although one seed gave them different ones."""

from __future__ import annotations

import asyncio
import os
import socket
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import nn

import p2pnode
from p2pnode import Config, ErrorCode, Node, Shard, Task
from p2pnode.protocols.wire.identity import Identity, peer_text
from p2pnode.storage.directory import INITIAL_WEIGHTS_FILE, SWARM_WEIGHTS_FILE
from p2pnode.storage.store import Store
from p2pnode.training.messages import Ready
from tests.support.errors import raises
from tests.support.tasks import make_task, make_task_with_large_tensor
from tests.support.threaded_trainer import ThreadedTrainer
from tests.support.waiting import COME_S, wait_for

pytestmark = pytest.mark.long

OPEN: dict[str, Any] = {
    "open": True,
    "mode": "sparse",
    "listen": ["/ip4/127.0.0.1/tcp/0"],
    "mdns": False,
    "upnp": False,
    "cycle_s": 0.1,
}
MARGIN = 20  # More entries than a node publishes while it stops.
MakeNode = Callable[..., Node]


class InterruptedStart(Exception):
    """Ends a start, as Ctrl-C or a power cut would."""


def _task(shard: Shard, seed: int) -> Task:
    task = make_task(shard)
    generator = torch.Generator().manual_seed(seed)
    for parameter in task.model.parameters():
        parameter.data.normal_(std=0.1, generator=generator)
    return task


def on_one_cpu(shard: Shard) -> Task:
    return _task(shard, seed=1)


def on_another_cpu(shard: Shard) -> Task:
    return _task(shard, seed=2)


@pytest.fixture
def make(tmp_path: Path) -> MakeNode:
    swarm = os.urandom(8).hex()  # Multicast DNS must not find the nodes of other tests.

    def make_node(name: str, task: Callable[[Shard], Task], **settings: Any) -> Node:
        settings = {**OPEN, "swarm": swarm, "threads": 1, **settings}
        return Node(Config(data_dir=tmp_path / name, **settings), task, trainer=ThreadedTrainer)

    return make_node


def reserve_address(directory: Path) -> tuple[str, str]:
    """Return where the node in `directory` will listen, without and with its peer id."""
    with socket.create_server(("127.0.0.1", 0)) as server:
        listen = f"/ip4/127.0.0.1/tcp/{server.getsockname()[1]}"
    store = Store(directory)
    peer = peer_text(Identity(store.seed).peer)
    store.close()
    return listen, f"{listen}/p2p/{peer}"


def weights_of(node: Node) -> bytes:
    return (node.config.data_dir / INITIAL_WEIGHTS_FILE).read_bytes()


async def until_ledgers(*nodes: Node, authors: int = 1, entries: int = 1) -> None:
    """Wait until each node has that many authors and entries, and has saved them."""
    async with asyncio.timeout(COME_S):
        for node in nodes:
            while True:
                status = node.status()
                assert status.ledger is not None
                if status.ledger.authors >= authors and (status.ledger_entries or 0) >= entries:
                    break
                await asyncio.sleep(0.05)
            await node.checkpoint()


@pytest.mark.parametrize("mode", ["sparse", "scalars"])
async def test_newcomer_adopts_the_weights_and_keeps_them_after_a_restart(
    make: MakeNode, mode: str
) -> None:
    async with make("a", on_one_cpu, mode=mode) as member:
        weights = weights_of(member)
        async with make("b", on_another_cpu, mode=mode, join=member.addresses) as newcomer:
            await until_ledgers(member, newcomer, authors=2)
        assert weights_of(member) == weights
    async with make("b", on_another_cpu, mode=mode) as restarted:
        await until_ledgers(restarted, authors=2)
        assert weights_of(restarted) == weights


@pytest.mark.parametrize("uses_mdns", [False, True], ids=["join", "mdns"])
async def test_two_new_nodes_that_start_together_agree(
    make: MakeNode, tmp_path: Path, uses_mdns: bool
) -> None:
    listen_a, address_a = reserve_address(tmp_path / "a")
    listen_b, address_b = reserve_address(tmp_path / "b")
    join_a, join_b = ([], []) if uses_mdns else ([address_b], [address_a])
    a = make("a", on_one_cpu, listen=[listen_a], join=join_a, mdns=uses_mdns)
    b = make("b", on_another_cpu, listen=[listen_b], join=join_b, mdns=uses_mdns)
    try:
        await asyncio.gather(a.start(), b.start())
        assert weights_of(a) == weights_of(b)
        await until_ledgers(a, b, authors=2)
    finally:
        await asyncio.gather(a.stop(), b.stop())


async def test_node_that_trained_alone_yields_only_to_a_named_peer_that_trained_more(
    make: MakeNode,
) -> None:
    async with make("a", on_one_cpu) as node:
        await until_ledgers(node, entries=10)
        node.pause(True)
        weights = weights_of(node)
    async with make("b", on_another_cpu) as other:
        other.pause(True)
        async with make("a", on_one_cpu, join=other.addresses) as node:
            assert weights_of(node) == weights
            status = node.status()
    assert status.ledger_entries
    async with make("b", on_another_cpu, mdns=True) as other:
        await until_ledgers(other, entries=status.ledger_entries + MARGIN)
        async with make("a", on_one_cpu, mdns=True) as node:
            node.pause(True)
            assert weights_of(node) == weights
        async with make("a", on_one_cpu, join=other.addresses) as node:
            await until_ledgers(node, other, authors=2)


async def test_node_that_is_interrupted_while_adopting_weights_starts_again(make: MakeNode) -> None:
    async with make("a", on_one_cpu) as node:
        await until_ledgers(node)
        node.pause(True)
        entries = node.status().ledger_entries or 0

    class InterruptedTrainer(ThreadedTrainer):
        async def start(self) -> Ready:
            if (node.config.data_dir / SWARM_WEIGHTS_FILE).exists():
                raise InterruptedStart
            return await super().start()

    async with make("b", on_another_cpu) as member:
        await until_ledgers(member, entries=entries + MARGIN)
        config = replace(node.config, join=tuple(member.addresses))
        with pytest.raises(InterruptedStart):
            await Node(config, on_one_cpu, trainer=InterruptedTrainer).start()
        async with make("a", on_one_cpu, join=member.addresses) as node:
            await until_ledgers(node, member, authors=2)
    with raises(ErrorCode.LEDGER_MISMATCH):  # The permission to discard a ledger is used up.
        await make("a", make_task_with_large_tensor).start()


async def test_node_that_trained_with_peers_never_yields(make: MakeNode) -> None:
    async with make("a", on_one_cpu) as a, make("b", on_one_cpu, join=a.addresses) as b:
        await until_ledgers(a, b, authors=2)
        weights = weights_of(a)
        status = a.status()
    assert status.ledger_entries
    async with make("c", on_another_cpu) as other:
        await until_ledgers(other, entries=status.ledger_entries + MARGIN)
        async with make("a", on_one_cpu, join=other.addresses) as a:
            assert weights_of(a) == weights


async def test_node_of_another_swarm_gets_no_weights(make: MakeNode, tmp_path: Path) -> None:
    async with (
        make("a", on_one_cpu) as member,
        make("b", on_another_cpu, swarm="other", join=member.addresses),
    ):
        assert not (tmp_path / "b" / SWARM_WEIGHTS_FILE).exists()


@pytest.mark.parametrize("uses_mdns", [False, True], ids=["join", "mdns"])
def test_training_loop_adopts_the_weights(tmp_path: Path, uses_mdns: bool) -> None:
    join = partial(p2pnode.join, swarm=os.urandom(8).hex(), config={**OPEN, "mdns": uses_mdns})
    first_model = nn.Linear(8, 2)
    second_model = nn.Linear(8, 2)
    weights = first_model.weight.detach().clone()
    with join(first_model, data_dir=tmp_path / "a") as first:
        address = None if uses_mdns else first.status().join
        with join(second_model, invitation=address, data_dir=tmp_path / "b") as second:
            assert torch.equal(second_model.weight, weights)
            wait_for(lambda: second.status().peers, "a link")
            second.close(wait_s=0)
        first.close(wait_s=0)
