"""Limits on a transport's frames, dials, connections and streams."""

from dataclasses import dataclass, fields

from p2pnode.protocols.wire.limits import LARGE_FRAME_BYTES_MAX

YAMUX_WINDOW_BYTES = 256 * 1024  # The initial window of every stream (Yamux specification).

# Pairs of limits in which the first must not exceed the second.
_ORDERED_LIMITS = (
    ("control_frame_bytes_max", "bulk_frame_bytes_max"),
    ("bulk_frame_bytes_max", "bulk_queue_bytes_max"),
    ("bulk_frame_bytes_max", "receive_queue_bytes_max"),
    ("stream_window_bytes_max", "bulk_window_bytes_max"),
    ("control_read_s_max", "read_s_max"),
    ("dial_address_s_max", "dial_s_max"),
    ("dial_stagger_s", "dial_address_s_max"),
    ("pending_connections_max", "connections_max"),
    ("address_connections_max", "subnet_connections_max"),
    ("pending_s_min", "handshake_s_max"),
)


@dataclass(frozen=True, slots=True, kw_only=True)
class TransportLimits:
    """Limits of a transport. Sizes are in bytes and times in seconds.

    Raises:
        ValueError: A limit is not positive, or two limits contradict each other.
    """

    # Frames

    control_frame_bytes_max: int = LARGE_FRAME_BYTES_MAX  # The core limits most to 12 KiB.
    # A chunk of 256 KiB, its proof and its header.
    bulk_frame_bytes_max: int = 256 * 1024 + 4 * 1024
    bulk_queue_bytes_max: int = 8 * 1024 * 1024  # Per peer: two windows of 16 chunks.
    # Per stream: bytes that were read but not yet taken by the driver. Reading pauses above this.
    receive_queue_bytes_max: int = 2 * 1024 * 1024
    # From a control frame's first byte to its last: 12 KiB at 3 kbit/s, or a large batch at 17.
    control_read_s_max: float = 30.0
    # The same for a bulk frame, which bounds the gap between chunks: 260 KiB at 35 kbit/s.
    read_s_max: float = 60.0
    write_s_max: float = 60.0  # To write one frame, at the same low bandwidth.
    # To send queued frames before a link closes (a clean stop takes at most 5 s).
    hangup_s_max: float = 2.0

    # Dials

    dials_max: int = 32  # Concurrent dials. The core's own limit is lower.
    # For a whole dial, until the link is up: 11 round trips, possibly over a satellite.
    dial_s_max: float = 20.0
    # Per address, until Noise and Yamux are established: 6 round trips.
    dial_address_s_max: float = 12.0
    # Delay between the parallel attempts of a dial, one per address (RFC 8305 §8).
    dial_stagger_s: float = 0.25

    # Connections

    connections_max: int = 128  # Authenticated or not. The core keeps at most 32 links.
    # Inbound connections without a link, handshakes included; a new one evicts the oldest.
    pending_connections_max: int = 64
    # Younger connections are only evicted for a known address. A handshake takes 0.3 s.
    pending_s_min: float = 1.0
    # Bytes that a pending connection may send. Handshake, identify, pings and hello take 5 KiB.
    pending_bytes_max: int = 256 * 1024
    socket_read_bytes_max: int = 256 * 1024  # Per read on other connections: one chunk.
    handshake_s_max: float = 10.0  # To establish Noise and Yamux, in either direction.
    link_setup_s_max: float = 10.0  # From Yamux to a link. Then an unused connection is closed.
    # Inbound, from one IPv4 address or IPv6 /64: a household or lab behind one NAT.
    address_connections_max: int = 16
    # Inbound, from one IPv4 /24 or IPv6 /48: half of `pending_connections_max`.
    subnet_connections_max: int = 32
    address_accepts_burst: int = 32  # Connections from one address, as when a lab restarts.
    address_accepts_per_s: float = 2.0  # Enough for the redials of 16 peers.
    addresses_remembered_max: int = 4096  # Size of the per-address tables: 1 MB.
    # Whether the limits per address and subnet apply to loopback. Demos run 12 nodes there.
    loopback_capped: bool = False
    # A connection counts as broken if the remote kernel acknowledges nothing for this long.
    keepalive_s_max: float = 60.0

    # Streams

    # Open streams per connection. A link uses two; identify and ping use one each.
    connection_streams_max: int = 16
    # Unread bytes that a peer may have in flight per stream: 40 Mbit/s at 100 ms.
    stream_window_bytes_max: int = 1024 * 1024
    # The same for blobs and initial weights, if the link needs it: 200 Mbit/s at 100 ms.
    bulk_window_bytes_max: int = 3584 * 1024
    connection_bytes_max: int = 8 * 1024 * 1024  # Unread bytes in all streams of a connection.
    negotiation_s_max: float = 10.0  # To negotiate the protocol of a new stream.

    def __post_init__(self) -> None:
        for field in fields(self):
            value = getattr(self, field.name)
            if not isinstance(value, bool) and value <= 0:
                raise ValueError(f"the limit {field.name} must be positive")
        for low, high in _ORDERED_LIMITS:
            if getattr(self, low) > getattr(self, high):
                raise ValueError(
                    f"the limit {low} ({getattr(self, low)}) is above {high} "
                    f"({getattr(self, high)})"
                )
        if self.stream_window_bytes_max < YAMUX_WINDOW_BYTES:
            raise ValueError(
                f"stream_window_bytes_max is below the {YAMUX_WINDOW_BYTES} bytes that every "
                "stream is granted"
            )
        windows = (
            self.stream_window_bytes_max
            + self.bulk_window_bytes_max
            + (self.connection_streams_max - 2) * YAMUX_WINDOW_BYTES
        )
        if windows > self.connection_bytes_max:
            raise ValueError(
                f"connection_bytes_max is below the {windows} bytes that a connection's streams "
                "are granted"
            )


def check_frame(frame: bytes, limits: TransportLimits, *, bulk: bool) -> None:
    """Raise `ValueError` if an outgoing frame is larger than its queue allows."""
    bytes_max = limits.bulk_frame_bytes_max if bulk else limits.control_frame_bytes_max
    if len(frame) > bytes_max:
        queue = "bulk" if bulk else "control"
        raise ValueError(f"a {queue} frame has at most {bytes_max} bytes, not {len(frame)}")
