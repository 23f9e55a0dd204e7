"""Links with a bandwidth and a delay, between processes on one Linux machine.

They delay IP packets, so TCP's congestion control and the socket buffers act as on a real link. A
proxy would hide both. Each host is a network namespace with a TUN device, which needs privileges.
"""

import fcntl
import heapq
import itertools
import os
import select
import socket
import struct
import subprocess
import sys
import time
from collections.abc import Sequence
from dataclasses import dataclass

INTERFACE = "emulated"
BYTES_PER_MBIT = 125_000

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
DESTINATION = slice(26, 30)


def is_available() -> bool:
    """Return whether this process may create a network namespace with a TUN device."""
    trial = "unshare --net ip tuntap add dev probe mode tun"
    return subprocess.run(["sh", "-c", trial], capture_output=True, check=False).returncode == 0


def address_of(host: int) -> str:
    """Return the IP address of a host. Hosts are numbered from 0."""
    return f"10.0.0.{host + 1}"


def enter_namespace(host: int) -> int:
    """Move this thread and its future children to a new host, and return its TUN device."""
    os.unshare(os.CLONE_NEWNET)
    device = os.open("/dev/net/tun", os.O_RDWR)
    fcntl.ioctl(device, TUN_SET_INTERFACE, struct.pack("16sH22x", INTERFACE.encode(), TUN_FLAGS))
    fcntl.ioctl(device, TUN_SET_OFFLOAD, CHECKSUM_AND_SEGMENTATION)
    for arguments in (
        "link set lo up",
        f"address add {address_of(host)}/24 dev {INTERFACE}",
        f"link set {INTERFACE} up",
    ):
        subprocess.run(["ip", *arguments.split()], check=True)
    return device


def _wire_bytes(packet: bytes) -> int:
    """Return the size of a packet's segments, each with its own headers."""
    payload = len(packet) - VIRTIO_HEADER_BYTES - SEGMENT_HEADER_BYTES
    segment_size = int.from_bytes(packet[SEGMENT_SIZE], sys.byteorder)
    segments = -(-payload // segment_size) if segment_size else 1
    return payload + segments * SEGMENT_HEADER_BYTES


@dataclass(frozen=True, slots=True, kw_only=True)
class Access:
    """A host's connection to the network. Rates are in bytes per second.

    Attributes:
        queue_s: A packet is dropped if it would wait longer than this.
    """

    up: float
    down: float
    queue_s: float


class _Queue:
    """One direction of an `Access`."""

    def __init__(self, bytes_per_s: float, queue_s: float) -> None:
        self._bytes_per_s = bytes_per_s
        self._queue_s = queue_s
        self._idle_at = 0.0

    def admit(self, packet: bytes, now: float) -> float | None:
        """Return when the packet has passed, or None if it is dropped."""
        if self._idle_at - now > self._queue_s:
            return None
        self._idle_at = max(now, self._idle_at) + _wire_bytes(packet) / self._bytes_per_s
        return self._idle_at


class Network:
    """Carries packets through their sender's uplink, a delay and their receiver's downlink.

    Args:
        hosts: The access of each host.
        round_trip_s: Between any two hosts, without the time in queues.
    """

    def __init__(self, hosts: Sequence[Access], *, round_trip_s: float) -> None:
        self._uplinks = [_Queue(host.up, host.queue_s) for host in hosts]
        self._downlinks = [_Queue(host.down, host.queue_s) for host in hosts]
        self._hosts = {socket.inet_aton(address_of(host)): host for host in range(len(hosts))}
        self._delay_s = round_trip_s / 2
        self._serial = itertools.count()
        # Heaps of packets by the time at which they reach a downlink, and at which they leave it.
        self._crossing: list[tuple[float, int, int, bytes]] = []
        self._arriving: list[tuple[float, int, int, bytes]] = []

    def carry(self, devices: Sequence[int]) -> None:
        """Connect the hosts' TUN devices, until the process is killed."""
        while True:
            self._advance(devices, time.monotonic())
            due = [heap[0][0] for heap in (self._crossing, self._arriving) if heap]
            timeout_s = max(0.0, min(due) - time.monotonic()) if due else None
            for device in select.select(devices, [], [], timeout_s)[0]:
                self._send(devices.index(device), os.read(device, PACKET_BYTES_MAX))

    def _send(self, sender: int, packet: bytes) -> None:
        receiver = self._hosts.get(packet[DESTINATION])
        if receiver is None:
            return
        if (sent_at := self._uplinks[sender].admit(packet, time.monotonic())) is not None:
            item = (sent_at + self._delay_s, next(self._serial), receiver, packet)
            heapq.heappush(self._crossing, item)

    def _advance(self, devices: Sequence[int], now: float) -> None:
        while self._crossing and self._crossing[0][0] <= now:
            reached_at, serial, receiver, packet = heapq.heappop(self._crossing)
            if (due_at := self._downlinks[receiver].admit(packet, reached_at)) is not None:
                heapq.heappush(self._arriving, (due_at, serial, receiver, packet))
        while self._arriving and self._arriving[0][0] <= now:
            _, _, receiver, packet = heapq.heappop(self._arriving)
            os.write(devices[receiver], packet)
