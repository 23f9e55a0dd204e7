"""The doctor's checks of directories, clocks, limits and listen addresses, on real faults."""

from __future__ import annotations

import asyncio
import json
import os
import resource
import time
from pathlib import Path

import pytest

from p2pnode.cli.node import doctor
from p2pnode.errors import ControlError, ErrorCode, help_url
from p2pnode.monitoring import client
from p2pnode.monitoring.doctor import examination
from p2pnode.monitoring.doctor.directory import check_directory
from p2pnode.monitoring.doctor.examination import examine
from p2pnode.monitoring.doctor.finding import FindingCode, Level, document, fail, ok, warn
from p2pnode.monitoring.doctor.listening import check_listen, check_mdns, check_reach
from p2pnode.monitoring.doctor.machine import check_clock
from p2pnode.monitoring.status import NodeState, NodeStatus
from tests.support.commands import command
from tests.support.doctor import (
    NOBODY,
    SEED,
    assert_finding,
    closed_port,
    config_of,
    directory_of,
    hello,
    member,
    named,
)
from tests.support.namespaces import namespace as namespace
from tests.support.namespaces import shell

# --- this machine ---------------------------------------------------------------------------------


def test_read_only_disk_is_not_a_permission_problem(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    directory = directory_of(tmp_path)
    fields = list(os.statvfs(directory))
    fields[8] |= os.ST_RDONLY  # f_flag. Mounting a read-only disk requires root.
    monkeypatch.setattr(os, "statvfs", lambda _: os.statvfs_result(fields))
    finding = next(check_directory(directory))
    assert_finding(finding, Level.FAIL, FindingCode.READ_ONLY_DISK, str(directory))
    assert "mount it for writing" in finding.next
    assert "chmod" not in finding.next


@pytest.mark.realtime
async def test_reports_a_readable_directory(tmp_path: Path) -> None:
    directory = directory_of(tmp_path)
    directory.chmod(0o750)
    finding = named(await examine(directory, config_of(directory)), "directory")
    assert_finding(finding, Level.FAIL, ErrorCode.INSECURE_PERMISSIONS, str(directory))
    assert "chmod 700" in finding.next


@pytest.mark.parametrize(("user", "level"), [(0, Level.OK), (4711, Level.FAIL)])
def test_reports_another_owner_except_to_root(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, user: int, level: Level
) -> None:
    directory = directory_of(tmp_path)
    fields = list(directory.stat())
    fields[4] = 4712  # st_uid. Changing the owner requires root.
    monkeypatch.setattr(Path, "stat", lambda _: os.stat_result(fields))
    monkeypatch.setattr(os, "geteuid", lambda: user)
    assert next(check_directory(directory)).level is level


@pytest.mark.realtime
async def test_reports_a_readable_key(tmp_path: Path) -> None:
    directory = directory_of(tmp_path)
    (directory / "identity.key").chmod(0o644)
    assert_finding(
        named(await examine(directory, config_of(directory)), "key"),
        Level.WARN,
        ErrorCode.INSECURE_PERMISSIONS,
        "identity.key",
    )


@pytest.mark.realtime
async def test_reports_a_truncated_key(tmp_path: Path) -> None:
    directory = directory_of(tmp_path)
    (directory / "identity.key").write_bytes(SEED[:20])
    assert_finding(
        named(await examine(directory, config_of(directory)), "key"),
        Level.FAIL,
        ErrorCode.DAMAGED_IDENTITY,
        "20 bytes",
    )


@pytest.mark.realtime
async def test_reports_a_file_in_place_of_the_directory(tmp_path: Path) -> None:
    (tmp_path / "node").write_text("in the way")
    assert_finding(
        named(await examine(tmp_path / "node", config_of(tmp_path / "node")), "directory"),
        Level.FAIL,
        ErrorCode.UNUSABLE_DATA_DIR,
    )


@pytest.mark.realtime
async def test_does_not_create_the_directory(tmp_path: Path) -> None:
    directory = tmp_path / "node"
    findings = await examine(
        directory, config_of(directory), [f"/ip4/127.0.0.1/tcp/1/p2p/{NOBODY}"]
    )
    assert not directory.exists()
    assert_finding(named(findings, "directory"), Level.OK, None, "p2pnode run")


@pytest.mark.realtime
async def test_reports_a_clock_that_was_set_back(tmp_path: Path) -> None:
    directory = directory_of(tmp_path)
    later = time.time() + 86_400
    os.utime(directory / "identity.key", (later, later))
    assert_finding(
        named(await examine(directory, config_of(directory)), "clock"),
        Level.WARN,
        FindingCode.CLOCK_SET_BACK,
    )
    assert_finding(
        next(check_clock(directory, 0.0)), Level.FAIL, FindingCode.CLOCK_IN_THE_PAST, "1970-01-01"
    )


@pytest.mark.realtime
async def test_starting_daemon_is_not_a_failure(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def ask(directory: Path, request: dict[str, object], timeout: float) -> dict[str, object]:
        if request["do"] == "status":
            return {"state": "starting", "pid": os.getpid()}
        raise ControlError(
            "the node is starting; try again in a moment", code=ErrorCode.NODE_NOT_READY
        )

    monkeypatch.setattr(examination, "ask_async", ask)
    monkeypatch.setattr(client, "ask_async", ask)
    directory = directory_of(tmp_path)
    assert_finding(
        named(await examine(directory, config_of(directory)), "peer"),
        Level.UNKNOWN,
        None,
        "the node is starting; try again in a moment",
    )


@pytest.mark.realtime
def test_reports_an_invalid_config(tmp_path: Path) -> None:
    directory = directory_of(tmp_path)
    (directory / "config.toml").write_text('swrm = "garden"\nmdns = false\n')
    done = command("doctor", "--data-dir", directory, "--json", P2PNODE_MDNS="false")
    assert done.returncode == 1, done.stderr
    finding = next(
        found for found in json.loads(done.stdout)["findings"] if found["id"] == "config"
    )
    assert finding["level"] == "fail"
    assert finding["code"] == ErrorCode.UNKNOWN_NAME
    assert "swrm" in finding["text"]
    assert "swarm" in finding["text"], "the nearest key is named"


@pytest.mark.realtime
def test_reports_a_low_open_file_limit(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(resource, "getrlimit", lambda _: (100, 100))
    done = command("doctor", "--data-dir", directory_of(tmp_path), "--json", P2PNODE_MDNS="false")
    finding = next(
        found for found in json.loads(done.stdout)["findings"] if found["id"] == "descriptors"
    )
    assert done.returncode == 1
    assert finding["level"] == "fail"
    assert finding["code"] == FindingCode.OPEN_FILE_LIMIT
    assert "100" in finding["text"]
    assert "LimitNOFILE=" in finding["next"]


# --- listening ------------------------------------------------------------------------------------


@pytest.mark.realtime
async def test_reports_a_port_in_use(tmp_path: Path) -> None:
    directory = directory_of(tmp_path)
    server = await asyncio.start_server(lambda reader, writer: writer.close(), "127.0.0.1", 0)
    async with server:
        port = server.sockets[0].getsockname()[1]
        address = f"/ip4/127.0.0.1/tcp/{port}"
        findings = await examine(directory, config_of(directory, listen=(address,)))
    assert_finding(named(findings, "listen"), Level.FAIL, FindingCode.PORT_IN_USE, f"port {port}")


@pytest.mark.realtime
async def test_reports_a_port_used_by_libp2p(tmp_path: Path) -> None:
    directory = directory_of(tmp_path)
    async with member(hello()) as address:
        findings = await examine(
            directory, config_of(directory, listen=(address.partition("/p2p/")[0],))
        )
    assert_finding(named(findings, "listen"), Level.FAIL, FindingCode.PORT_USED_BY_LIBP2P)


@pytest.mark.realtime
async def test_reports_a_nonlocal_listen_address(tmp_path: Path) -> None:
    directory = directory_of(tmp_path)
    findings = await examine(directory, config_of(directory, listen=("/ip4/192.0.2.1/tcp/0",)))
    assert_finding(
        named(findings, "listen"), Level.FAIL, FindingCode.CANNOT_BIND, "/ip4/192.0.2.1/tcp/0"
    )


@pytest.mark.realtime
@pytest.mark.parametrize(
    "address",
    ["/ip4/999.1.1.1/tcp/1", "/ip4/::1/tcp/1", "/ip4/127.0.0.1/tcp/65536", "/dns4/localhost/tcp/1"],
)
async def test_reports_an_invalid_listen_address(tmp_path: Path, address: str) -> None:
    directory = directory_of(tmp_path)
    findings = await examine(directory, config_of(directory, listen=(address,)))
    assert_finding(named(findings, "listen"), Level.FAIL, ErrorCode.INVALID_ADDRESS, address)
    assert not [found for found in findings if "this check failed" in found.text]


@pytest.mark.realtime
async def test_checks_multicast_dns(namespace: None, tmp_path: Path) -> None:
    (alone,) = await check_mdns(config_of(tmp_path, mdns=True))
    assert_finding(alone, Level.WARN, FindingCode.NO_LOCAL_NETWORK)
    here = config_of(tmp_path, mdns=True, listen=("/ip4/192.168.77.5/tcp/0",))
    (elsewhere,) = await check_mdns(here)
    assert_finding(elsewhere, Level.WARN, FindingCode.MDNS_FAILING)
    assert shell("ip address add 192.168.77.5/24 dev lo")
    (works,) = await check_mdns(here)
    assert_finding(works, Level.OK, None, "192.168.77.5")


def test_compares_listen_scope_with_peer_addresses(tmp_path: Path) -> None:
    config = config_of(tmp_path)
    far = f"/ip4/192.0.2.1/tcp/4001/p2p/{NOBODY}"
    near = f"/ip4/127.0.0.1/tcp/4001/p2p/{NOBODY}"
    assert_finding(
        next(check_reach(config, None, [far])), Level.WARN, FindingCode.LOOPBACK_ONLY, "192.0.2.1"
    )
    assert near not in next(check_reach(config, None, [near])).text
    private = config_of(tmp_path, listen=("/ip4/192.168.1.2/tcp/4001",))
    assert_finding(
        next(check_reach(private, None, ["/ip4/8.8.8.8/tcp/1/p2p/x"])),
        Level.WARN,
        FindingCode.LOCAL_NETWORK_ONLY,
    )
    assert next(check_reach(private, None, ["/ip4/192.168.1.3/tcp/1/p2p/x"])).level is Level.OK
    public = config_of(tmp_path, listen=("/ip4/8.8.8.8/tcp/4001",))
    assert_finding(
        next(check_reach(public, None, [])), Level.OK, None, "public addresses (8.8.8.8)"
    )
    assert_finding(
        next(check_reach(public, NodeStatus(state=NodeState.STARTING), [])),
        Level.OK,
        None,
        "public addresses (8.8.8.8)",
    )


@pytest.mark.realtime
async def test_checks_only_the_local_addresses_of_a_daemon(tmp_path: Path) -> None:
    config = config_of(tmp_path)
    router = f"/ip4/192.0.2.1/tcp/4001/p2p/{NOBODY}"
    closed = closed_port()
    relayed = f"{closed}/p2p-circuit/p2p/{NOBODY}"
    assert_finding(
        (
            await check_listen(
                config, NodeStatus(state=NodeState.RUNNING, addresses=(router, relayed))
            )
        )[0],
        Level.UNKNOWN,
        None,
        router,
    )
    (finding,) = await check_listen(
        config, NodeStatus(state=NodeState.RUNNING, addresses=(closed, router, relayed))
    )
    assert_finding(finding, Level.FAIL, FindingCode.NOT_LISTENING, closed)


def test_formats_findings_with_and_without_unicode() -> None:
    findings = [
        ok("key", "closed"),
        warn("nat", FindingCode.LOOPBACK_ONLY, "behind a router", "forward a port"),
        fail("disk", FindingCode.LOW_DISK_SPACE, "full", "make room"),
    ]
    assert doctor.finding_lines(findings, fancy=True) == [
        "✓ key         closed",
        "! nat         behind a router [loopback-only]",
        "              → forward a port",
        "✗ disk        full [low-disk-space]",
        "              → make room",
        f"see {help_url(FindingCode.LOW_DISK_SPACE)}",
    ]
    assert "".join(
        doctor.finding_lines([*findings, ok("peer", "peer …abc")], fancy=False)
    ).isascii()
    assert document(findings)["ok"] is False
    assert document(findings[:2])["ok"] is True, "a warning is not a failure"
