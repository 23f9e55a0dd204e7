"""Measure whether and how fast two members meet, for each kind of network and of relay.

    python -m tools.networks
    python -m tools.networks --network proxy --relay own-443

Each cell of the matrix has its own network namespaces, in which two real daemons are in two homes
of the same kind. Progress goes to stderr as JSON lines, and a Markdown table to stdout. This needs
Linux, root, `nft`, `tinyproxy` and Kubo's `ipfs`. docs/design/networking.md has the results.
"""

import argparse
import itertools
import json
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any

from tests.support import kubo, nat_lab
from tests.support.nat_lab import CONE, PUBLIC, SYMMETRIC, Lab, Place
from tests.support.nat_town import Program, Town, links
from tests.support.processes import P2PNODE
from tests.support.waiting import wait_for

NETWORKS = {
    "home": "home NAT",
    "symmetric": "symmetric NAT",
    "443": "port 443 only",
    "proxy": "proxy only",
}
RELAYS = ("none", "own", "own-443", "third-party")
OWN_RELAY_PORTS = {"own": 4001, "own-443": 443}
PROXY_PORT = 3128
POLL_S = 0.25
SLOW = ("--set", "cycle_s=2")


@dataclass(frozen=True, slots=True)
class Result:
    """One cell. Times are seconds since the guest's process started; None means never.

    Attributes:
        link: "direct", "relayed" or "none", at the end.
        ready_s: When the guest printed its first line. No earlier event can be observed.
        linked_s: When both members listed each other as peers.
        direct_s: When that link was direct.
        merged_s: When both members had merged an update of the other.
        alerted_s: When the guest first had a warning.
        invitation_warning: What the inviter printed with its invitation.
        inviter_alerts: The inviter's messages at the end, by alert code.
        guest_alerts: The same for the guest.
    """

    network: str
    relay: str
    link: str
    ready_s: float
    linked_s: float | None
    direct_s: float | None
    merged_s: float | None
    alerted_s: float | None
    invitation_warning: str | None
    inviter_alerts: dict[str, str]
    guest_alerts: dict[str, str]


class ProxiedPlace(Place):
    """A home whose programs have `HTTPS_PROXY` set."""

    def inside(self, command: Sequence[str]) -> list[str]:
        return super().inside(["env", f"https_proxy=http://{PUBLIC}:{PROXY_PORT}", *command])


def add_home(lab: Lab, network: str) -> Place:
    """Add a home. Its firewall, if any, silently drops all but one outgoing TCP port."""
    home = lab.home(SYMMETRIC if network == "symmetric" else CONE)
    allowed = {"443": "tcp dport 443", "proxy": f"ip daddr {PUBLIC} tcp dport {PROXY_PORT}"}
    if network in allowed:
        home.run(
            "nft",
            "add table ip firewall; "
            "add chain ip firewall out { type filter hook output priority 0; policy drop; }; "
            "add rule ip firewall out oifname lo accept; "
            f"add rule ip firewall out {allowed[network]} accept",
        )
    return ProxiedPlace(home.name, home.address, home.pid) if network == "proxy" else home


def start_proxy(stack: ExitStack, lab: Lab, directory: Path) -> None:
    """Start an HTTP proxy on the public host. It opens tunnels only to port 443."""
    config = directory / "tinyproxy.conf"
    config.write_text(f"Port {PROXY_PORT}\nListen {PUBLIC}\nConnectPort 443\n")
    process = subprocess.Popen(
        lab.public.inside(["tinyproxy", "-d", "-c", str(config)]), stdout=subprocess.DEVNULL
    )
    stack.callback(process.wait)
    stack.callback(process.kill)
    wait_for(lambda: lab.public.run("ss", "-Hltn", f"sport = :{PROXY_PORT}"), "the proxy")


def start_relay(
    stack: ExitStack, lab: Lab, directory: Path, relay: str
) -> tuple[list[str], list[str]]:
    """Start the servers, and return the flags of the inviter and those of the guest."""
    if port := OWN_RELAY_PORTS.get(relay):
        data_dir = str(directory / "relay")
        command = (*P2PNODE, "relay", "--json", "--port", str(port), "--data-dir", data_dir)
        program = Program(stack, lab.public, command, directory / "relay.log")
        return ["--via", program.expect(lambda record: "via" in record)["via"]], []
    if relay == "third-party":
        bootstrap = kubo.start_network(lab, stack, directory, relays=2)[0]
        flags = ["--public-network", "--set", f"public_bootstrap={bootstrap.address}"]
        return flags, flags
    return [], []


def start_member(town: Town, data_dir: Path, home: Place, flags: list[str]) -> dict[str, Any]:
    """Start a daemon, and return its first line of output. If none comes, show its log."""
    try:
        return town.daemon(data_dir.name, home, *SLOW, *flags)
    except AssertionError as error:
        error.add_note(data_dir.with_suffix(".log").read_text())
        raise


def alerts(status: dict[str, Any]) -> dict[str, str]:
    return {
        alert["code"]: "; ".join([alert["message"], *alert["hints"]]) for alert in status["alerts"]
    }


def watch(town: Town, started_at: float, seconds: float) -> dict[str, float]:
    """Poll until a direct link is in use or `seconds` are over. Return each event's time."""
    times: dict[str, float] = {}
    deadline = time.monotonic() + seconds
    while not {"direct", "merged"} <= times.keys() and time.monotonic() < deadline:
        inviter, guest = town.status("inviter"), town.status("guest")
        events = {
            "linked": links(inviter) and links(guest),
            "direct": links(inviter) == links(guest) == ["direct"],
            "merged": inviter["merges"] and guest["merges"],
            "alerted": any(alert["severity"] != "info" for alert in guest["alerts"]),
        }
        for event in filter(events.get, events):
            times.setdefault(event, time.monotonic() - started_at)
        time.sleep(POLL_S)
    return times


def measure(network: str, relay: str, seconds: float) -> Result:
    """Measure one cell, for at most `seconds` after the guest's first line."""
    with ExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        lab = stack.enter_context(nat_lab.lab())
        town = Town(lab, stack, directory)
        if network == "proxy":
            start_proxy(stack, lab, directory)
        inviter_flags, guest_flags = start_relay(stack, lab, directory, relay)
        homes = add_home(lab, network), add_home(lab, network)
        invited = start_member(town, directory / "inviter", homes[0], inviter_flags)

        started_at = time.monotonic()
        start_member(town, directory / "guest", homes[1], [*guest_flags, "--join", invited["join"]])
        ready_s = time.monotonic() - started_at
        times = watch(town, started_at, seconds)
        guest = town.status("guest")
        result = Result(
            network=network,
            relay=relay,
            link=next(iter(links(guest)), "none"),
            ready_s=ready_s,
            linked_s=times.get("linked"),
            direct_s=times.get("direct"),
            merged_s=times.get("merged"),
            alerted_s=times.get("alerted"),
            invitation_warning=invited["warning"],
            inviter_alerts=alerts(town.status("inviter")),
            guest_alerts=alerts(guest),
        )
    print(json.dumps(asdict(result)), file=sys.stderr, flush=True)
    return result


def format_row(result: Result) -> str:
    times = [result.linked_s, result.direct_s, result.merged_s, result.alerted_s]
    inviter = ["note on the invitation"] if result.invitation_warning else []
    inviter += [f"`{code}`" for code in result.inviter_alerts]
    guest = [f"`{code}`" for code in result.guest_alerts]
    cells = [NETWORKS[result.network], result.relay, result.link]
    cells += ["–" if seconds is None else f"{seconds:.0f} s" for seconds in times]
    cells += [", ".join(seen) or "–" for seen in (inviter, guest)]
    return f"| {' | '.join(cells)} |"


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--network", nargs="+", choices=NETWORKS, default=list(NETWORKS))
    parser.add_argument("--relay", nargs="+", choices=RELAYS, default=RELAYS)
    parser.add_argument("--seconds", type=float, default=25, help="how long a guest is watched")
    parser.add_argument("--jobs", type=int, default=3, help="cells that run at once")
    arguments = parser.parse_args()
    problems = [
        f"{name} is not installed" for name in ("nft", "tinyproxy") if not shutil.which(name)
    ]
    problems += [nat_lab.why_not(), kubo.WHY_NOT if "third-party" in arguments.relay else ""]
    if any(problems):
        parser.error("; ".join(filter(None, problems)))

    cells = itertools.product(arguments.network, arguments.relay)
    with ThreadPoolExecutor(arguments.jobs) as pool:
        results = list(pool.map(lambda cell: measure(cell[0], cell[1], arguments.seconds), cells))
    print(
        "| both members | relay | link | linked | direct | first merge | guest warned "
        "| inviter sees | guest sees |"
    )
    print("|---" * 9 + "|")
    print("\n".join(map(format_row, results)))


if __name__ == "__main__":
    main()
