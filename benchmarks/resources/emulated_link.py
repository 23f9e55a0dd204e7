"""A link with a bandwidth and a delay, between two processes on one Linux machine.

It delays IP packets, so TCP's congestion control and the socket buffers act as on a real link. A
proxy would hide both. The link lives in a network namespace, which needs privileges.
"""

from __future__ import annotations

import ctypes
import heapq
import os
import select
import subprocess
import time
from collections import defaultdict
from dataclasses import dataclass

from tests.support.namespaces import CLONE_NEWNET
from tests.support.nat_lab import MTU, open_tun

LOCAL = "10.0.0.1"
MIRROR = "10.0.0.2"  # A connection to this address reaches `LOCAL` through the link.
SOURCE = slice(12, 16)  # In an IPv4 packet without options.
DESTINATION = slice(16, 20)
PORTS = slice(20, 24)


def enter_namespace() -> int:
    """Move this thread to a new network, and return the TUN device that leads to `MIRROR`."""
    if ctypes.CDLL(None, use_errno=True).unshare(CLONE_NEWNET):
        raise OSError(ctypes.get_errno(), "cannot create a network namespace")
    device = open_tun("mirror")
    for arguments in (
        "link set lo up",
        f"address add {LOCAL}/24 dev mirror",
        f"link set mirror mtu {MTU} up",
    ):
        subprocess.run(["ip", *arguments.split()], check=True)
    return device


@dataclass(frozen=True, slots=True, kw_only=True)
class EmulatedLink:
    """The properties of each direction of a connection.

    Attributes:
        queue_s: A packet is dropped if it would wait longer than this.
    """

    bytes_per_s: float
    round_trip_s: float
    queue_s: float

    def carry(self, device: int) -> None:
        """Return the packets of a TUN device to it, until the process is killed."""
        in_flight: list[tuple[float, bytearray]] = []
        idle_at: dict[bytes, float] = defaultdict(float)
        while True:
            now = time.monotonic()
            while in_flight and in_flight[0][0] <= now:
                os.write(device, heapq.heappop(in_flight)[1])
            timeout_s = in_flight[0][0] - now if in_flight else None
            readable, _, _ = select.select([device], [], [], timeout_s)
            if not readable:
                continue

            packet = bytearray(os.read(device, MTU))
            direction = bytes(packet[PORTS])
            now = time.monotonic()
            if idle_at[direction] - now > self.queue_s:
                continue
            idle_at[direction] = max(now, idle_at[direction]) + len(packet) / self.bytes_per_s
            # Swapping the addresses changes no checksum.
            packet[SOURCE], packet[DESTINATION] = packet[DESTINATION], packet[SOURCE]
            heapq.heappush(in_flight, (idle_at[direction] + self.round_trip_s / 2, packet))
