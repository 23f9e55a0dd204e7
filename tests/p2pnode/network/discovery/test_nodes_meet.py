"""Whole nodes that find each other through mDNS, a relay or their known peers."""

import socket
from pathlib import Path
from typing import Any

import pytest

from p2pnode import Config, Node
from p2pnode.network.discovery import runner
from p2pnode.network.libp2p.services import autonat
from p2pnode.network.libp2p.transport import Libp2pTransport, Reachability
from p2pnode.status.network import DiscoveryStatus
from tests.support.namespaces import namespace as namespace  # a fixture
from tests.support.namespaces import shell
from tests.support.tasks import make_task
from tests.support.threaded_trainer import ThreadedTrainer
from tests.support.waiting import until

QUICK: dict[str, Any] = {
    "evaluate_every_s": 0.5,
    "checkpoint_every_s": 5.0,
    "cycle_s": 0.1,
    "threads": 1,
    "shard_count": 2,
    "swarm": "meeting",
    "open": True,
    "listen": ("/ip4/127.0.0.1/tcp/0",),
    "mdns": False,
    "upnp": False,
}


def make(directory: Path, **settings: Any) -> Node:
    return Node(
        Config(**{**QUICK, "data_dir": directory, **settings}), make_task, trainer=ThreadedTrainer
    )


def source(node: Node, name: str) -> DiscoveryStatus:
    return next(row for row in node.status().discovery if row.source == name)


async def met(*nodes: Node) -> None:
    await until(lambda: all(node.report().peers for node in nodes))
    assert [node.status().errors for node in nodes] == [0] * len(nodes)


@pytest.mark.long
async def test_node_is_found_through_mdns(namespace: None, tmp_path: Path) -> None:
    async with make(tmp_path / "a", mdns=True) as a:
        await until(lambda: source(a, "mdns").found is not None)
        assert (source(a, "mdns").found, source(a, "mdns").error, a.report().peers) == (
            0,
            None,
            0,
        )
        async with (
            make(tmp_path / "b", mdns=True) as b,
            make(tmp_path / "c", mdns=True, swarm="another") as c,
        ):
            await met(a, b)
            await until(lambda: source(a, "mdns").found == source(b, "mdns").found == 1)
            await until(lambda: source(c, "mdns").found is not None)
            assert (c.report().peers, source(c, "mdns").found) == (0, 0)


@pytest.mark.long
async def test_known_peer_is_found_at_new_address(namespace: None, tmp_path: Path) -> None:
    async with make(tmp_path / "a") as a, make(tmp_path / "b") as b:
        await b.join(a.addresses[0])
        await met(a, b)
    async with (
        make(tmp_path / "a", mdns=True, listen=("/ip4/127.0.0.1/tcp/45321",)) as a,
        make(tmp_path / "b", mdns=True) as b,
    ):
        assert a.addresses[0].startswith("/ip4/127.0.0.1/tcp/45321/")
        assert source(b, "remembered").source == "remembered"
        await met(a, b)


@pytest.mark.long
async def test_mdns_failure_is_reported_and_recovers(
    namespace: None, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(runner, "RETRY_S_MIN", 0.5)
    monkeypatch.setattr(runner, "RETRY_S_MAX", 1.0)
    selfish = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
    selfish.bind(("0.0.0.0", 5353))
    async with make(tmp_path / "a") as a, make(tmp_path / "b", mdns=True) as b:
        await until(lambda: source(b, "mdns").error)
        assert "port 5353 is held by a program that doesn't share it" in source(b, "mdns").error
        await b.join(a.addresses[0])
        await met(a, b)
        selfish.close()
        await until(lambda: source(b, "mdns").error is None)


@pytest.mark.long
async def test_nodes_meet_through_relay_that_was_down(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(runner, "RETRY_S_MIN", 0.5)
    monkeypatch.setattr(runner, "RETRY_S_MAX", 2.0)
    relay = Libp2pTransport(b"\x01" * 32, ("/ip4/127.0.0.1/tcp/0",), Reachability(relay=True))
    await relay.start(lambda event: None)
    via = relay.addresses
    await relay.stop()
    async with make(tmp_path / "a", via=via) as a, make(tmp_path / "b", via=via) as b:
        await until(lambda: source(a, "dht").error and source(b, "dht").error)
        assert "no relay answers" in source(a, "dht").error
        again = Libp2pTransport(
            b"\x01" * 32, (via[0].partition("/p2p/")[0],), Reachability(relay=True)
        )
        await again.start(lambda event: None)
        try:
            await met(a, b)
            await until(lambda: source(a, "dht").error is None)
        finally:
            await again.stop()


@pytest.mark.realtime
async def test_new_interface_is_announced(
    namespace: None, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(autonat, "SEARCH_S", 0.3)
    async with make(tmp_path / "a", listen=("/ip4/0.0.0.0/tcp/45321",)) as a:
        assert [address.partition("/p2p/")[0] for address in a.addresses] == [
            "/ip4/127.0.0.1/tcp/45321"
        ]
        assert shell(
            "ip link add v0 type veth peer name v1 && ip link set v0 up && ip addr add "
            "10.9.0.1/24 dev v0"
        )
        await until(lambda: a.addresses[0].startswith("/ip4/10.9.0.1/tcp/45321/"))
        assert a._parts is not None
        assert a._parts.core._membership.addresses == a.addresses
