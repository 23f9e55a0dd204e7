"""The doctor on machines and directories that are broken for real, each named for what it is.

Nothing leaves this machine.
"""

from __future__ import annotations

import asyncio
import json
import os
import resource
import time
from pathlib import Path

import pytest

from p2pnode.cli import doctor
from p2pnode.errors import ControlError
from p2pnode.monitoring.doctor import examination
from p2pnode.monitoring.doctor.examination import examine
from p2pnode.monitoring.doctor.finding import Level, document, fail, ok, warn
from p2pnode.monitoring.doctor.machine import (
    check_clock,
    check_directory,
    check_listen,
    check_mdns,
    check_reach,
)
from tests.support.commands import command
from tests.support.doctor import (
    NOBODY,
    SEED,
    closed_port,
    config_of,
    directory_of,
    hello,
    member,
    named,
    says,
)
from tests.support.namespaces import namespace as namespace
from tests.support.namespaces import shell

# --- this machine ---------------------------------------------------------------------------------


def test_a_disk_that_can_only_be_read_is_not_a_matter_of_rights(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    directory = directory_of(tmp_path)
    fields = list(os.statvfs(directory))
    fields[8] |= os.ST_RDONLY  # f_flag; to mount such a disk takes root
    monkeypatch.setattr(os, "statvfs", lambda _: os.statvfs_result(fields))
    finding = next(check_directory(directory))
    says(finding, Level.FAIL, "can only be read", str(directory))
    assert "mount it for writing" in finding.next
    assert "chmod" not in finding.next


async def test_a_directory_that_others_can_read(tmp_path: Path) -> None:
    directory = directory_of(tmp_path)
    directory.chmod(0o750)
    finding = named(await examine(directory, config_of(directory)), "directory")
    says(finding, Level.FAIL, "other users can read", str(directory))
    assert "chmod 700" in finding.next


@pytest.mark.parametrize(("user", "level"), [(0, Level.OK), (4711, Level.FAIL)])
def test_a_directory_of_another_user_is_wrong_unless_root_looks_at_that_of_a_service(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, user: int, level: Level
) -> None:
    directory = directory_of(tmp_path)
    fields = list(directory.stat())
    fields[4] = 4712  # st_uid; to give a directory away takes root
    monkeypatch.setattr(Path, "stat", lambda _: os.stat_result(fields))
    monkeypatch.setattr(os, "geteuid", lambda: user)
    assert next(check_directory(directory)).level is level


async def test_a_key_that_others_can_read(tmp_path: Path) -> None:
    directory = directory_of(tmp_path)
    (directory / "identity.key").chmod(0o644)
    says(
        named(await examine(directory, config_of(directory)), "key"),
        Level.FAIL,
        "other users can read",
        "identity.key",
    )


async def test_a_key_that_is_cut_off(tmp_path: Path) -> None:
    directory = directory_of(tmp_path)
    (directory / "identity.key").write_bytes(SEED[:20])
    says(
        named(await examine(directory, config_of(directory)), "key"),
        Level.FAIL,
        "20 bytes instead of 40",
    )


async def test_a_directory_that_is_a_file(tmp_path: Path) -> None:
    (tmp_path / "node").write_text("in the way")
    says(
        named(await examine(tmp_path / "node", config_of(tmp_path / "node")), "directory"),
        Level.FAIL,
        "no directory",
    )


async def test_nothing_is_made_or_changed(tmp_path: Path) -> None:
    directory = tmp_path / "node"
    findings = await examine(
        directory, config_of(directory), [f"/ip4/127.0.0.1/tcp/1/p2p/{NOBODY}"]
    )
    assert not directory.exists()
    says(named(findings, "directory"), Level.OK, "not there yet")


async def test_a_clock_that_went_back(tmp_path: Path) -> None:
    directory = directory_of(tmp_path)
    later = time.time() + 86_400
    os.utime(directory / "identity.key", (later, later))
    says(named(await examine(directory, config_of(directory)), "clock"), Level.WARN, "set back")
    says(next(check_clock(directory, 0.0)), Level.FAIL, "1970-01-01", "in the past")


async def test_a_daemon_that_is_starting_is_no_defect(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def ask(directory: Path, request: dict[str, object], timeout: float) -> dict[str, object]:
        if request["do"] == "status":
            return {"state": "starting", "pid": os.getpid()}
        raise ControlError("the node is starting; try again in a moment")

    monkeypatch.setattr(examination, "ask_async", ask)
    directory = directory_of(tmp_path)
    says(
        named(await examine(directory, config_of(directory)), "peer"),
        Level.UNKNOWN,
        "the node is starting; try again in a moment",
    )


def test_a_config_that_cannot_be_read(tmp_path: Path) -> None:
    directory = directory_of(tmp_path)
    (directory / "config.toml").write_text('swrm = "garden"\nmdns = false\n')
    done = command("doctor", "--data-dir", directory, "--json", P2PNODE_MDNS="false")
    assert done.returncode == 1, done.stderr
    finding = next(one for one in json.loads(done.stdout)["findings"] if one["id"] == "config")
    assert finding["level"] == "fail"
    assert "swrm" in finding["text"]
    assert "swarm" in finding["text"], "the nearest key is named"


def test_too_few_open_files(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(resource, "getrlimit", lambda _: (100, 100))
    done = command("doctor", "--data-dir", directory_of(tmp_path), "--json", P2PNODE_MDNS="false")
    finding = next(one for one in json.loads(done.stdout)["findings"] if one["id"] == "descriptors")
    assert done.returncode == 1
    assert finding["level"] == "fail"
    assert "limit on open files is 100" in finding["text"]
    assert "LimitNOFILE=" in finding["next"]


# --- listening ------------------------------------------------------------------------------------


async def test_a_port_that_another_program_has(tmp_path: Path) -> None:
    directory = directory_of(tmp_path)
    server = await asyncio.start_server(lambda reader, writer: writer.close(), "127.0.0.1", 0)
    async with server:
        port = server.sockets[0].getsockname()[1]
        address = f"/ip4/127.0.0.1/tcp/{port}"
        findings = await examine(directory, config_of(directory, listen=(address,)))
    says(named(findings, "listen"), Level.FAIL, f"port {port}", "taken by another program")


async def test_a_port_that_another_node_has(tmp_path: Path) -> None:
    directory = directory_of(tmp_path)
    async with member(hello()) as address:
        findings = await examine(
            directory, config_of(directory, listen=(address.partition("/p2p/")[0],))
        )
    says(
        named(findings, "listen"),
        Level.FAIL,
        "taken by another libp2p program, perhaps a second p2pnode",
    )


async def test_an_address_that_is_not_ours(tmp_path: Path) -> None:
    directory = directory_of(tmp_path)
    findings = await examine(directory, config_of(directory, listen=("/ip4/192.0.2.1/tcp/0",)))
    says(
        named(findings, "listen"), Level.FAIL, "/ip4/192.0.2.1/tcp/0 is no address of this machine"
    )


@pytest.mark.parametrize(
    "address",
    ["/ip4/999.1.1.1/tcp/1", "/ip4/::1/tcp/1", "/ip4/127.0.0.1/tcp/65536", "/dns4/localhost/tcp/1"],
)
async def test_a_listen_address_that_is_none(tmp_path: Path, address: str) -> None:
    directory = directory_of(tmp_path)
    findings = await examine(directory, config_of(directory, listen=(address,)))
    says(named(findings, "listen"), Level.FAIL, f"{address} can't be listened on")
    assert not [one for one in findings if "this check failed" in one.text]


async def test_multicast_dns_is_heard_or_why_not(namespace: None, tmp_path: Path) -> None:
    (alone,) = await check_mdns(config_of(tmp_path, mdns=True))
    says(alone, Level.WARN, "no address in a local network")
    here = config_of(tmp_path, mdns=True, listen=("/ip4/192.168.77.5/tcp/0",))
    (elsewhere,) = await check_mdns(here)
    says(elsewhere, Level.WARN, "nodes nearby aren't found by themselves", "no interface to use")
    assert shell("ip address add 192.168.77.5/24 dev lo")
    (works,) = await check_mdns(here)
    says(works, Level.OK, "sends and hears on 192.168.77.5")


def test_listening_on_loopback_while_the_others_are_far_away(tmp_path: Path) -> None:
    config = config_of(tmp_path)
    far = f"/ip4/192.0.2.1/tcp/4001/p2p/{NOBODY}"
    near = f"/ip4/127.0.0.1/tcp/4001/p2p/{NOBODY}"
    says(
        next(check_reach(config, {}, [far])),
        Level.WARN,
        "loopback",
        "192.0.2.1",
        "can't dial this node",
    )
    assert "on another machine" not in next(check_reach(config, {}, [near])).text
    private = config_of(tmp_path, listen=("/ip4/192.168.1.2/tcp/4001",))
    says(
        next(check_reach(private, {}, ["/ip4/8.8.8.8/tcp/1/p2p/x"])),
        Level.WARN,
        "only from its own network",
    )
    assert next(check_reach(private, {}, ["/ip4/192.168.1.3/tcp/1/p2p/x"])).level is Level.OK
    public = config_of(tmp_path, listen=("/ip4/8.8.8.8/tcp/4001",))
    says(next(check_reach(public, {}, [])), Level.OK, "public addresses (8.8.8.8)")
    says(
        next(check_reach(public, {"state": "starting"}, [])), Level.OK, "public addresses (8.8.8.8)"
    )


async def test_a_daemon_that_others_reach_elsewhere_or_not_at_all(tmp_path: Path) -> None:
    config = config_of(tmp_path)
    router = f"/ip4/192.0.2.1/tcp/4001/p2p/{NOBODY}"
    closed = closed_port()
    relayed = f"{closed}/p2p-circuit/p2p/{NOBODY}"
    says(
        (await check_listen(config, {"addresses": [router, relayed]}))[0],
        Level.UNKNOWN,
        "no address of this machine",
    )
    (finding,) = await check_listen(config, {"addresses": [closed, router, relayed]})
    says(finding, Level.FAIL, "our daemon should listen on", "a connection from this machine fails")


def test_marks_on_a_terminal_and_elsewhere() -> None:
    findings = [
        ok("key", "closed"),
        warn("nat", "behind a router", "forward a port"),
        fail("disk", "full", "make room"),
    ]
    assert doctor.lines(findings, fancy=True) == [
        "✓ key         closed",
        "! nat         behind a router",
        "              → forward a port",
        "✗ disk        full",
        "              → make room",
    ]
    assert "".join(doctor.lines([*findings, ok("peer", "peer …abc")], fancy=False)).isascii()
    assert document(findings)["ok"] is False
    assert document(findings[:2])["ok"] is True, "what works less well is no failure"
