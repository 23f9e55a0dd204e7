"""TODO."""

from __future__ import annotations

from dataclasses import dataclass, fields

YAMUX_WINDOW_BYTES = 256 * 1024  # what every stream is granted at first (Yamux specification)


@dataclass(frozen=True, slots=True)
class TransportLimits:
    """Limits of a transport.

    Sizes are bytes, times are seconds. Raises ValueError when two limits contradict each other.
    """

    # frames
    # As `p2pnode.protocols.wire.limits.Limits.frame_bytes_max`.
    control_frame_bytes_max: int = 12 * 1024
    # A chunk of 256 KiB, its proof and its header.
    bulk_frame_bytes_max: int = 256 * 1024 + 4 * 1024
    # Per peer; a full queue drops its oldest frame, for the newest state matters most.
    control_queue_frames_max: int = 256
    bulk_queue_bytes_max: int = 8 * 1024 * 1024  # per peer: two windows of 16 chunks
    # Per stream, read but not yet taken by the driver; above it we stop reading.
    receive_queue_bytes_max: int = 2 * 1024 * 1024
    # From a control frame's first byte to its last: 12 KiB at 3 kbit/s.
    control_read_s_max: float = 30.0
    # The same for a bulk frame, and so the gap between chunks: 260 KiB at 35 kbit/s.
    read_s_max: float = 60.0
    write_s_max: float = 60.0  # to write one frame to the connection, on the same slow line
    # To send queued frames before a link closes (a clean stop takes at most 5 s).
    hangup_s_max: float = 2.0

    # dials
    dials_max: int = 32  # dials at the same time; the core allows itself fewer
    dial_addresses_max: int = 8  # addresses tried per dial; the rest is ignored
    # One dial, all addresses, until the link is up: 11 round trips, which are long over satellites.
    dial_s_max: float = 20.0
    # One address, until Noise and Yamux are established: 6 round trips.
    dial_address_s_max: float = 12.0
    # One address, until TCP is connected: a lost SYN is sent again after 1 s and 3 s.
    tcp_connect_s_max: float = 4.0
    # Between the starts of a dial's attempts, one per address, which run in parallel (RFC 8305 §8).
    dial_stagger_s: float = 0.25
    # Between a failed dial to an address and the next, whichever peer is expected there.
    address_backoff_s: float = 5.0
    # Ports of one IP address in backoff; at this number every port of that address is in backoff.
    address_ports_max: int = 8

    # connections
    connections_max: int = 128  # authenticated or not; the core keeps 32 links at most
    # Inbound connections without a link, handshakes included; a new one evicts the oldest.
    pending_connections_max: int = 64
    # No eviction before this age (a handshake takes 0.3 s), but for an address that had a link
    # before.
    pending_s_min: float = 1.0
    # Read from a pending connection; handshake, identify, pings and a hello need 5 KiB.
    pending_bytes_max: int = 256 * 1024
    handshake_s_max: float = 10.0  # from TCP to Noise and Yamux, whoever dialed
    link_setup_s_max: float = 10.0  # from Yamux to a link; a connection without one is closed then
    # Inbound, from one IPv4 address or IPv6 /64: a household or lab behind one NAT.
    address_connections_max: int = 16
    # Inbound, from one IPv4 /24 or IPv6 /48: half of `pending_connections_max`.
    subnet_connections_max: int = 32
    address_accepts_burst: int = 32  # connections in a row from one address: a lab that restarts
    address_accepts_per_s: float = 2.0  # after the burst: redials of 16 peers whose links are gone
    addresses_remembered_max: int = 4096  # addresses whose accepts and links are remembered; 1 MB
    # Whether the caps per address and subnet apply to this machine too: demos run 12 nodes on one.
    loopback_capped: bool = False
    # A connection is broken (half open) when the other kernel acknowledges nothing for so long.
    keepalive_s_max: float = 60.0
    # After the process ran out of file descriptors (trio.serve_listeners: the same).
    accept_retry_s: float = 0.1

    # streams
    # Open in one connection: we use two, identify and ping one each.
    connection_streams_max: int = 16
    # Streams that a peer opens in a row in one connection, short-lived ones included.
    stream_opens_burst: int = 32
    stream_opens_per_s: float = 8.0  # after the burst: lookups, pings
    # Yamux frames in a row that open, close or reset a stream, or ping: four for each stream.
    rare_frames_burst: int = 128
    # After the burst: such a frame costs up to 80 µs of the network thread.
    rare_frames_per_s: float = 64.0
    # Unread bytes that a peer may have in flight per stream: 20 MB/s at 50 ms.
    stream_window_bytes_max: int = 1024 * 1024
    connection_bytes_max: int = 8 * 1024 * 1024  # unread bytes of all streams of one connection
    negotiation_s_max: float = 10.0  # from a stream's opening to the choice of its protocol

    def __post_init__(self) -> None:
        for field in fields(self):
            if not isinstance(getattr(self, field.name), bool) and getattr(self, field.name) <= 0:
                raise ValueError(f"the limit {field.name} must be positive")
        for low, high in ORDER:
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
            2 * self.stream_window_bytes_max
            + (self.connection_streams_max - 2) * YAMUX_WINDOW_BYTES
        )
        if windows > self.connection_bytes_max:
            raise ValueError(
                f"connection_bytes_max is below the {windows} bytes that a connection's streams "
                "are granted"
            )


ORDER = (  # limits that only make sense when the first is at most the second
    ("control_frame_bytes_max", "bulk_frame_bytes_max"),
    ("bulk_frame_bytes_max", "bulk_queue_bytes_max"),
    ("bulk_frame_bytes_max", "receive_queue_bytes_max"),
    ("control_read_s_max", "read_s_max"),
    ("dial_address_s_max", "dial_s_max"),
    ("dial_stagger_s", "dial_address_s_max"),
    ("pending_connections_max", "connections_max"),
    ("address_connections_max", "subnet_connections_max"),
    ("pending_s_min", "handshake_s_max"),
)


def check_frame(frame: bytes, bulk: bool, limits: TransportLimits) -> None:
    """Raise ValueError when `frame` is above its queue's cap: the caller's mistake, not the
    peer's.
    """
    cap = limits.bulk_frame_bytes_max if bulk else limits.control_frame_bytes_max
    if len(frame) > cap:
        raise ValueError(
            f"a {'bulk' if bulk else 'control'} frame has at most {cap} bytes, not {len(frame)}"
        )
