"""A small internet on one machine: a public host and home networks behind NAT routers.

Each is a network namespace that lives as long as the process that holds it open. Routers translate
addresses in user space between two TUN devices, so no packet filter is needed and the NAT type can
be chosen. The machine's own network is untouched. Creating namespaces and TUN devices needs
privileges; `why_not` reports what is missing.

Terms follow RFC 4787. *Mapping* is endpoint-independent ("cone") if an inner address and port have
the same outer port for every destination, and endpoint-dependent ("symmetric") otherwise.
*Filtering* is strict in both cases, as in home routers: only endpoints that were contacted from a
port may reply to it, and other packets are dropped silently.

Run as a program, this module is the router: `python -m tests.support.nat_lab INNER_PID
CONE|SYMMETRIC OUTER_IP INNER_DEVICE OUTER_DEVICE`.
"""

import fcntl
import itertools
import os
import select
import struct
import subprocess
import sys
import time
from collections import deque
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field
from ipaddress import IPv4Address
from pathlib import Path

from tests.support.waiting import COME_S

ROOT = Path(__file__).resolve().parents[2]
PUBLIC = "45.0.0.1"  # looks globally routable, but exists only in the lab
HOME = "192.168.1.2"  # all homes share one inner address, as real ones often do
CONE = "cone"
SYMMETRIC = "symmetric"
DELAY_S = 0.01  # per router and direction: the round trip between homes is 40 ms
MTU = 9000  # fewer packets through Python than with 1500
TUN_SET_INTERFACE = 0x400454CA  # linux/if_tun.h: TUNSETIFF, and the next two are its flags
TUN = 0x0001
NO_PACKET_INFO = 0x1000
TCP = 6
UDP = 17
PORT_FIRST = 20_000  # outer ports are never the inner ones: no port preservation to rely on


def why_not() -> str:
    """Return why a lab cannot run on this machine, or '' if it can."""
    if sys.platform != "linux":
        return "network namespaces are Linux's"
    if not os.access("/dev/net/tun", os.R_OK | os.W_OK):
        return "/dev/net/tun isn't there or isn't ours to open"
    for command in (["unshare", "--version"], ["nsenter", "--version"], ["ip", "-V"]):
        try:
            subprocess.run(command, check=True, capture_output=True, timeout=COME_S)
        except OSError, subprocess.SubprocessError:
            return f"the command {command[0]} is not there"
    trial = [
        "unshare",
        "--net",
        "sh",
        "-c",
        "ip tuntap add dev probe mode tun && ip link set lo up",
    ]
    tried = subprocess.run(trial, capture_output=True, text=True, timeout=COME_S)
    return (
        ""
        if tried.returncode == 0
        else f"no rights to make network namespaces ({tried.stderr.strip()[:100]})"
    )


@dataclass(frozen=True, slots=True)
class Place:
    """One network namespace. `pid`: the process that holds it."""

    name: str
    address: str
    pid: int

    def inside(self, command: Sequence[str]) -> list[str]:
        """Wrap `command` so that it runs in this namespace."""
        return ["nsenter", "--target", str(self.pid), "--net", *command]

    def run(self, *command: str) -> str:
        """Run a short command in this namespace and return its output.

        Raises CalledProcessError.
        """
        return subprocess.run(
            self.inside(command), check=True, capture_output=True, text=True, timeout=COME_S
        ).stdout


@dataclass(slots=True)
class Lab:
    """The public host and the home networks added to it."""

    public: Place
    _stack: ExitStack
    _numbers: Iterator[int] = field(default_factory=lambda: itertools.count(1))

    def home(self, kind: str) -> Place:
        """Add a home network behind a NAT of this `kind` (CONE or SYMMETRIC)."""
        number = next(self._numbers)
        place = self._stack.enter_context(namespace(f"home {number}", HOME))
        inner = f"lan{number}"
        outer = f"wan{number}"
        address = f"45.0.{number}.1"
        command = [
            sys.executable,
            "-m",
            "tests.support.nat_lab",
            str(place.pid),
            kind,
            address,
            inner,
            outer,
        ]
        process = subprocess.Popen(
            self.public.inside(command), cwd=ROOT, stdout=subprocess.PIPE, text=True
        )
        self._stack.callback(_end, process)
        assert process.stdout is not None
        ready, _, _ = select.select([process.stdout], [], [], COME_S)
        assert ready, "the router didn't start"
        assert process.stdout.readline().strip() == "ready"
        return place


@contextmanager
def lab() -> Iterator[Lab]:
    """Create a lab with only the public host. Everything in it ends with the block."""
    with ExitStack() as stack:
        public = stack.enter_context(namespace("public", PUBLIC))
        public.run("ip", "address", "add", f"{PUBLIC}/32", "dev", "lo")
        public.run("sh", "-c", "echo 1 > /proc/sys/net/ipv4/ip_forward")
        yield Lab(public, stack)


@contextmanager
def namespace(name: str, address: str) -> Iterator[Place]:
    """Create a loopback-only namespace that ends with the block."""
    holder = subprocess.Popen(
        ["unshare", "--net", "sh", "-c", "ip link set lo up && echo ready && exec sleep 600"],
        stdout=subprocess.PIPE,
        text=True,
    )
    try:
        assert holder.stdout is not None
        assert holder.stdout.readline().strip() == "ready", "no namespace"
        yield Place(name, address, holder.pid)
    finally:
        _end(holder)


def _end(process: subprocess.Popen[str]) -> None:
    process.kill()
    process.wait()
    if process.stdout is not None:
        process.stdout.close()


# --- the router -----------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class Flow:
    """The endpoints of a flow, as seen from inside."""

    protocol: int
    inner: tuple[bytes, int]
    remote: tuple[bytes, int]


class Router:
    """Translates packets, without any I/O.

    Mappings never expire, because a lab lives for only a minute.
    """

    def __init__(self, kind: str, outer: str) -> None:
        self._symmetric = kind == SYMMETRIC
        self._outer = IPv4Address(outer).packed
        self._ports = itertools.count(PORT_FIRST, 7)
        self._mapped: dict[tuple[object, ...], int] = {}
        self._inner: dict[tuple[int, int], tuple[bytes, int]] = {}
        self._open: set[tuple[int, int, tuple[bytes, int]]] = set()

    def outward(self, packet: bytearray) -> bool:
        """Translate an outbound packet. Return False to drop it."""
        if (flow := _flow(packet)) is None:
            return False
        key = (
            (flow.protocol, flow.inner, flow.remote)
            if self._symmetric
            else (flow.protocol, flow.inner)
        )
        port = self._mapped.get(key)
        if port is None:
            port = self._mapped[key] = next(self._ports)
            self._inner[flow.protocol, port] = flow.inner
        self._open.add((flow.protocol, port, flow.remote))
        _rewrite(packet, 12, self._outer, _header(packet), port)
        return True

    def inward(self, packet: bytearray) -> bool:
        """Translate an inbound packet.

        Return False to drop it, if its source was never contacted.
        """
        if (flow := _flow(packet)) is None:
            return False
        port = flow.remote[1]
        if (flow.protocol, port, flow.inner) not in self._open:
            return False
        address, inner_port = self._inner[flow.protocol, port]
        _rewrite(packet, 16, address, _header(packet) + 2, inner_port)
        return True


def _header(packet: bytearray) -> int:
    return (packet[0] & 15) * 4


def _flow(packet: bytearray) -> Flow | None:
    """Source and destination of a TCP or UDP packet; None for anything else."""
    if len(packet) < 28 or packet[0] >> 4 != 4 or packet[9] not in (TCP, UDP):
        return None
    source, destination = struct.unpack_from("!HH", packet, _header(packet))
    return Flow(packet[9], (bytes(packet[12:16]), source), (bytes(packet[16:20]), destination))


def _rewrite(packet: bytearray, where: int, address: bytes, port_where: int, port: int) -> None:
    """Replace an address and port, and update both checksums incrementally (RFC 1624)."""
    old = bytes(packet[where : where + 4]) + bytes(packet[port_where : port_where + 2])
    new = address + port.to_bytes(2, "big")
    packet[where : where + 4] = address
    packet[port_where : port_where + 2] = new[4:]
    _fix(packet, 10, old[:4], new[:4])
    check = _header(packet) + (16 if packet[9] == TCP else 6)
    if packet[9] == TCP or packet[check : check + 2] != b"\0\0":
        _fix(packet, check, old, new)


def _fix(packet: bytearray, where: int, old: bytes, new: bytes) -> None:
    total = ~int.from_bytes(packet[where : where + 2], "big") & 0xFFFF
    for was, now in zip(struct.iter_unpack("!H", old), struct.iter_unpack("!H", new), strict=True):
        total += (~was[0] & 0xFFFF) + now[0]
    while total >> 16:
        total = (total & 0xFFFF) + (total >> 16)
    packet[where : where + 2] = (~total & 0xFFFF).to_bytes(2, "big")


def open_tun(name: str, *, flags: int = 0) -> int:
    """A new TUN device; a read or write of its descriptor is one packet."""
    device = os.open("/dev/net/tun", os.O_RDWR)
    fcntl.ioctl(
        device,
        TUN_SET_INTERFACE,
        struct.pack("16sH22x", name.encode(), TUN | NO_PACKET_INFO | flags),
    )
    return device


def _route(inner_pid: int, kind: str, address: str, inner: str, outer: str) -> None:
    """Route between the current namespace and that of `inner_pid`, until killed."""
    devices = open_tun(inner), open_tun(outer)
    there = ["nsenter", "--target", str(inner_pid), "--net"]
    for command in (
        ["ip", "link", "set", inner, "netns", str(inner_pid)],
        [*there, "ip", "address", "add", f"{HOME}/24", "dev", inner],
        [*there, "ip", "link", "set", inner, "mtu", str(MTU), "up"],
        [*there, "ip", "route", "add", "default", "dev", inner],
        ["ip", "link", "set", outer, "mtu", str(MTU), "up"],
        ["ip", "route", "add", f"{address}/32", "dev", outer],
    ):
        subprocess.run(command, check=True, timeout=COME_S)
    print("ready", flush=True)
    router = Router(kind, address)
    ways = {devices[0]: (devices[1], router.outward), devices[1]: (devices[0], router.inward)}
    under_way: deque[tuple[float, int, bytearray]] = deque()
    while True:
        wait_s = max(0.0, under_way[0][0] - time.monotonic()) if under_way else None
        for device in select.select(devices, [], [], wait_s)[0]:
            to, translate = ways[device]
            packet = bytearray(os.read(device, MTU + 100))
            if translate(packet):
                under_way.append((time.monotonic() + DELAY_S, to, packet))
        while under_way and under_way[0][0] <= time.monotonic():
            _, to, packet = under_way.popleft()
            os.write(to, packet)


if __name__ == "__main__":
    _route(int(sys.argv[1]), *sys.argv[2:6])
