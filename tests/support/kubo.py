"""A stand-in for the public libp2p network: Kubo (IPFS) daemons in the lab of `nat_lab.py`.

Each daemon is a DHT server and a relay with Kubo's default limits, in its own namespace. The first
has an RSA key and is no relay, like the real bootstrap peers. It is the only one that nodes know.
"""

import json
import os
import shutil
import subprocess
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path

from tests.support.nat_lab import ROOT, Lab, Place, namespace
from tests.support.waiting import COME_S, wait_for

# `.ci/run --full` installs Kubo into the first directory.
IPFS = shutil.which("ipfs", path=f"{ROOT}/.venv/kubo/bin{os.pathsep}{os.environ.get('PATH', '')}")
WHY_NOT = "" if IPFS else "Kubo's `ipfs` is not installed (conda-forge has it as `kubo`)"


@dataclass(frozen=True, slots=True)
class Kubo:
    """A running daemon. `address` is its multiaddr, with /p2p/."""

    address: str
    process: subprocess.Popen[bytes]

    def stop(self) -> None:
        self.process.kill()
        self.process.wait()


def start_network(lab: Lab, stack: ExitStack, directory: Path, *, relays: int) -> list[Kubo]:
    """Start a bootstrap peer and `relays` more daemons, and wait until they know each other."""
    daemons: list[Kubo] = []
    for number in range(relays + 1):
        place = _add_server(lab, stack, number)
        bootstrap = [daemon.address for daemon in daemons]
        daemons.append(_start(stack, place, directory / f"kubo{number}", bootstrap))
        if number == 0:
            first = place
    stats = ["env", f"IPFS_PATH={directory / 'kubo0'}", str(IPFS), "stats", "dht", "wan"]

    def knows_all() -> bool:
        table = first.run(*stats)
        return all(daemon.address.rpartition("/")[2] in table for daemon in daemons[1:])

    wait_for(knows_all, "the bootstrap peer's routing table")
    return daemons


def _add_server(lab: Lab, stack: ExitStack, number: int) -> Place:
    network = f"46.{number}.0"  # Kubo's routing table takes only a few peers per /16.
    place = stack.enter_context(namespace(f"server {number}", f"{network}.2"))
    device = f"server{number}"
    lab.public.run(
        "sh",
        "-ec",
        f"ip link add {device} type veth peer name eth0 netns {place.pid}; "
        f"ip address add {network}.1/24 dev {device}; ip link set {device} up",
    )
    place.run(
        "sh",
        "-ec",
        f"ip address add {place.address}/24 dev eth0; ip link set eth0 up; "
        f"ip route add default via {network}.1",
    )
    return place


def _start(stack: ExitStack, place: Place, repository: Path, bootstrap: list[str]) -> Kubo:
    environment = {**os.environ, "IPFS_PATH": str(repository), "IPFS_TELEMETRY": "off"}
    key = ["--algorithm", "ed25519" if bootstrap else "rsa"]
    init = place.inside([str(IPFS), "init", "--empty-repo", "--profile", "autoconf-off", *key])
    subprocess.run(init, env=environment, check=True, capture_output=True, timeout=COME_S)

    location = f"/ip4/{place.address}/tcp/4001"
    config = json.loads((repository / "config").read_text())
    config["Bootstrap"] = bootstrap
    config["Addresses"]["Swarm"] = [f"/ip4/{place.address}/udp/4001/quic-v1", location]
    config["Discovery"]["MDNS"]["Enabled"] = False
    config["AutoTLS"] = {"Enabled": False}
    config["Routing"]["Type"] = "dhtserver"
    config["Swarm"]["DisableNatPortMap"] = True
    config["Swarm"]["RelayService"] = {"Enabled": bool(bootstrap)}
    # Otherwise a daemon relays only after minutes of AutoNAT tests.
    config["Internal"] = {"Libp2pForceReachability": "public"}
    (repository / "config").write_text(json.dumps(config))

    log = repository / "log"
    with log.open("wb") as output:
        process = subprocess.Popen(
            place.inside([str(IPFS), "daemon"]), env=environment, stdout=output, stderr=output
        )
    daemon = Kubo(f"{location}/p2p/{config['Identity']['PeerID']}", process)
    stack.callback(daemon.stop)
    wait_for(lambda: "Daemon is ready" in log.read_text() or process.poll(), "Kubo's start")
    assert process.poll() is None, log.read_text()
    return daemon
