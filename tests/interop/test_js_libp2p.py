"""Interoperability of a daemon with js-libp2p over TCP, Noise and Yamux.

Each side dials the other, and js-libp2p pings and identifies the daemon. The tests are skipped if
Node.js, npm or the packages are unavailable. Packages are installed into a temporary directory from
`package-lock.json`, whose hashes npm verifies.

To upgrade a package without writing a registry into the lock file, run this here:

`npm install --save-exact --omit-lockfile-registry-resolved NAME`
"""

import json
import re
import shutil
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from p2pnode.monitoring.client import ask, fetch_status
from p2pnode.status.link_failures import LinkFailure
from tests.support.processes import plain_daemon
from tests.support.waiting import COME_S, wait_for

HERE = Path(__file__).parent
NODE_MAJOR_MIN = 26
INSTALL_S_MAX = 120.0  # 116 small packages: 5 to 10 s
# The only protocols that are advertised to non-members.
PUBLIC = {"/ipfs/id/1.0.0", "/ipfs/ping/1.0.0"}


@pytest.fixture(scope="module")
def packages(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A directory with the script and its packages."""
    if not shutil.which("node") or not shutil.which("npm"):
        pytest.skip("Node.js and npm are not here")
    version = subprocess.run(
        ["node", "--version"], capture_output=True, text=True, check=True, timeout=COME_S
    ).stdout.strip()
    if int(re.findall(r"\d+", version)[0]) < NODE_MAJOR_MIN:
        pytest.skip(f"these tests need Node.js {NODE_MAJOR_MIN}, this is {version}")
    directory = tmp_path_factory.mktemp("js")
    for name in ("package.json", "package-lock.json", "peer.mjs"):
        shutil.copy(HERE / name, directory)
    options = (
        "--no-audit",
        "--no-fund",
        "--ignore-scripts",
        "--prefer-offline",
        "--fetch-retries=0",
        "--loglevel=error",
    )
    command = ["npm", "ci", *options]
    try:
        done = subprocess.run(
            command,
            cwd=directory,
            capture_output=True,
            text=True,
            check=False,
            timeout=INSTALL_S_MAX,
        )
    except subprocess.TimeoutExpired:
        pytest.skip(f"npm doesn't get the packages within {INSTALL_S_MAX:.0f} s")
    if done.returncode:
        assert "EUSAGE" not in done.stderr, (
            f"package.json and package-lock.json don't agree: {done.stderr}"
        )
        pytest.skip(f"npm can't get the packages: {done.stderr.strip().splitlines()[:1]}")
    return directory


@pytest.fixture(scope="module")
def daemon(tmp_path_factory: pytest.TempPathFactory) -> Iterator[dict[str, Any]]:
    """A daemon in an invitation-only swarm, which is the default."""
    flags = ("--listen", "/ip4/127.0.0.1/tcp/0", "--set", "mdns=false")
    with plain_daemon("--data-dir", tmp_path_factory.mktemp("node"), *flags, "--json") as process:
        assert process.stdout is not None
        line = process.stdout.readline()
        assert line, process.communicate()[1]
        yield json.loads(line)


@pytest.fixture(scope="module")
def met(packages: Path, daemon: dict[str, Any]) -> Iterator[dict[str, Any]]:
    """The JavaScript node's report on the daemon. The node keeps running."""
    command = ["node", "peer.mjs", daemon["addresses"][0]]
    with subprocess.Popen(
        command,
        cwd=packages,
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
    ) as node:
        try:
            assert node.stdout is not None
            line = node.stdout.readline()
            assert line, node.communicate(timeout=COME_S)[1]
            yield json.loads(line)
        finally:
            node.kill()


def test_lock_file_names_no_registry() -> None:
    lock = json.loads((HERE / "package-lock.json").read_text("utf-8"))
    found = {name: package for name, package in lock["packages"].items() if name}
    assert all("integrity" in package for package in found.values())
    assert not [name for name, package in found.items() if "resolved" in package], (
        "npm install --omit-lockfile-registry-resolved writes the lock without hosts"
    )


@pytest.mark.third_party
def test_js_connects_and_pings(met: dict[str, Any], daemon: dict[str, Any]) -> None:
    assert met["remote"] == daemon["peer_id"]
    assert (met["security"], met["muxer"]) == ("/noise", "/yamux/1.0.0")
    assert len(met["pings_ms"]) == 3


@pytest.mark.third_party
def test_js_identify_reveals_nothing_about_swarm(
    met: dict[str, Any], daemon: dict[str, Any]
) -> None:
    said = met["identify"]
    assert said["signed"], "js-libp2p believes addresses only in a signed record"
    assert re.fullmatch(r"/ip4/127\.0\.0\.1/tcp/\d+", said["observed"]), (
        "by this the other learns how it is seen"
    )
    assert f"{said['listen'][0]}/p2p/{daemon['peer_id']}" in daemon["addresses"]
    assert not [name for name in said["protocols"] if "p2pnode" in name], (
        "strangers can't tell what we are"
    )
    assert set(said["protocols"]) >= PUBLIC


@pytest.mark.third_party
def test_daemon_connects_to_js_and_finds_no_member(
    met: dict[str, Any], daemon: dict[str, Any]
) -> None:
    directory = Path(daemon["data_dir"])
    ask(directory, {"do": "join", "address": met["addresses"][0]})
    wait_for(lambda: fetch_status(directory).failed_dials, "the end of the dial")
    [dial] = fetch_status(directory).failed_dials
    assert dial.reason == LinkFailure.OTHER_PROTOCOL, "Noise and Yamux have worked"
