"""A link with a bandwidth and a delay, between two processes on one Linux machine.

It delays IP packets, so TCP's congestion control and the socket buffers act as on a real link. A
proxy would hide both. The link lives in a network namespace, which needs privileges.
"""

from __future__ import annotations

import ctypes
import fcntl
import heapq
import os
import select
import struct
import subprocess
import sys
import time
from collections import defaultdict
from dataclasses import dataclass

LOCAL = "10.0.0.1"
MIRROR = "10.0.0.2"  # A connection to this address reaches `LOCAL` through the link.

CLONE_NEWNET = 0x40000000
TUN_SET_INTERFACE = 0x400454CA  # linux/if_tun.h: TUNSETIFF
TUN_FLAGS = 0x5001  # IFF_TUN, IFF_NO_PI and IFF_VNET_HDR

# With segmentation offload, a packet holds many TCP segments. Python is too slow for single ones.
TUN_SET_OFFLOAD = 0x400454D0  # linux/if_tun.h: TUNSETOFFLOAD
CHECKSUM_AND_SEGMENTATION = 0x03  # TUN_F_CSUM and TUN_F_TSO4
PACKET_BYTES_MAX = 1 << 17
VIRTIO_HEADER_BYTES = 10
SEGMENT_HEADER_BYTES = 52  # IPv4, and TCP with timestamps.

# Fields of the virtio header, and of the IPv4 and TCP headers that follow it.
SEGMENT_SIZE = slice(4, 6)
SOURCE = slice(22, 26)
DESTINATION = slice(26, 30)
PORTS = slice(30, 34)


def is_available() -> bool:
    """Return whether this process may create a network namespace with a TUN device."""
    trial = "unshare --net ip tuntap add dev probe mode tun"
    return subprocess.run(["sh", "-c", trial], capture_output=True, check=False).returncode == 0


def enter_namespace() -> int:
    """Move this thread to a new network, and return the TUN device that leads to `MIRROR`."""
    if ctypes.CDLL(None, use_errno=True).unshare(CLONE_NEWNET):
        raise OSError(ctypes.get_errno(), "cannot create a network namespace")
    device = os.open("/dev/net/tun", os.O_RDWR)
    fcntl.ioctl(device, TUN_SET_INTERFACE, struct.pack("16sH22x", b"mirror", TUN_FLAGS))
    fcntl.ioctl(device, TUN_SET_OFFLOAD, CHECKSUM_AND_SEGMENTATION)
    for arguments in (
        "link set lo up",
        f"address add {LOCAL}/24 dev mirror",
        "link set mirror up",
    ):
        subprocess.run(["ip", *arguments.split()], check=True)
    return device


def _wire_bytes(packet: bytearray) -> int:
    """Return the size of a packet's segments, each with its own headers."""
    payload = len(packet) - VIRTIO_HEADER_BYTES - SEGMENT_HEADER_BYTES
    segment_size = int.from_bytes(packet[SEGMENT_SIZE], sys.byteorder)
    segments = -(-payload // segment_size) if segment_size else 1
    return payload + segments * SEGMENT_HEADER_BYTES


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

            packet = bytearray(os.read(device, PACKET_BYTES_MAX))
            direction = bytes(packet[PORTS])
            now = time.monotonic()
            if idle_at[direction] - now > self.queue_s:
                continue
            busy_s = _wire_bytes(packet) / self.bytes_per_s
            idle_at[direction] = max(now, idle_at[direction]) + busy_s
            # Swapping the addresses changes no checksum.
            packet[SOURCE], packet[DESTINATION] = packet[DESTINATION], packet[SOURCE]
            heapq.heappush(in_flight, (idle_at[direction] + self.round_trip_s / 2, packet))
