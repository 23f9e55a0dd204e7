"""An in-memory transport that behaves like the libp2p one, for tests without sockets.

Its wire bytes are exactly the frames' payload. It must never be more forgiving than libp2p, so one
contract suite (`tests/p2pnode/network/`) covers both. The idea comes from httpcore's mock network.
"""

import asyncio
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass, field, replace

from p2pnode.config.rates import Rates
from p2pnode.errors import TransportError
from p2pnode.network.admission import CREDENTIALS_BYTES_MAX, AdmissionCheck, OpenAdmission
from p2pnode.network.dial_plan import plan_dial, reason_not_to_dial
from p2pnode.network.libp2p.transport import CONTROL_QUEUE_FRAMES_MAX
from p2pnode.network.limits import TransportLimits, check_frame
from p2pnode.network.rate_limit import piece_bytes
from p2pnode.network.traffic import DataCap, Flow, Traffic, TrafficCounter
from p2pnode.network.transport import OnEvent, Transport
from p2pnode.protocols.api.events import DialFailed, Frame, PeerDown, PeerUp
from p2pnode.protocols.wire.identity import Identity, PeerId, peer_text
from p2pnode.status.link_failures import LinkFailure

# A transfer counts as active for this long after its last bytes, because a peer answers a request
# within seconds.
BULK_RECENT_S = 10.0


@dataclass(slots=True, eq=False)
class _LinkEnd:
    """One side of a link between two memory transports."""

    owner: MemoryTransport
    control: deque[bytes] = field(default_factory=deque)
    bulk: deque[bytes] = field(default_factory=deque)
    bulk_bytes: int = 0
    last_bulk_at: float = float("-inf")  # when a bulk frame last left this side
    bulk_bytes_moved: int = 0  # Bytes sent of the first bulk frame, if it is sent in pieces.
    next_piece: asyncio.TimerHandle | None = None  # moves the next piece of that frame
    room_wanted: bool = False  # the full queue has refused a bulk frame
    closing: str | None = None
    traffic: Traffic = field(default_factory=Traffic)
    up: bool = True
    other: _LinkEnd = field(init=False)


class MemoryNetwork:
    """Connects memory transports in one asyncio loop, in the same order in every run.

    There are no sockets, and the clock is used only for deadlines.

    `freeze` and `kill` imitate two faults of real peers: a stopped process (SIGSTOP) and a killed
    one (SIGKILL).
    """

    def __init__(self) -> None:
        self.hosts: dict[str, MemoryTransport] = {}  # by address

    def freeze(self, peer: PeerId) -> None:
        """Make `peer` stop reading and answering; its links stay."""
        for host in self.hosts.values():
            host.frozen |= host.peer == peer

    def kill(self, peer: PeerId) -> None:
        """Remove `peer` abruptly. Others see broken links, and its own driver gets no event."""
        for host in self.hosts.values():
            if host.peer == peer:
                host.vanish(LinkFailure.CONNECTION_LOST)


class MemoryTransport(Transport):
    """Links to the other transports of a `MemoryNetwork`.

    `identity_seed`: 32 bytes, as for libp2p.
    """

    def __init__(
        self,
        network: MemoryNetwork,
        identity_seed: bytes,
        limits: TransportLimits | None = None,
        admission: AdmissionCheck | None = None,
        rates: Rates | None = None,
    ) -> None:
        self.peer = Identity(identity_seed).peer
        self._admission = admission or OpenAdmission()
        self.listening = self.frozen = False
        self._network = network
        self._limits = limits or TransportLimits()
        self._address = f"/memory/{len(network.hosts)}"
        network.hosts[self._address] = self
        self._links: dict[PeerId, _LinkEnd] = {}
        self._dials: dict[PeerId, tuple[tuple[str, ...], asyncio.TimerHandle]] = {}
        self._counter = TrafficCounter(rates or Rates())
        self._on_flow: Callable[[Flow], None] = lambda flow: None
        self._loop: asyncio.AbstractEventLoop | None = None

    async def start(self, on_event: OnEvent) -> None:
        if self._loop is not None:
            raise TransportError("this transport was started before; create a new one")
        self._loop = asyncio.get_running_loop()
        self._on_event = on_event
        self.listening = True

    def dial(self, peer: PeerId | None, addresses: tuple[str, ...]) -> None:
        if not self.listening or self._loop is None:
            return
        target = plan_dial(peer, addresses)
        reason = reason_not_to_dial(
            target,
            limits=self._limits,
            admission=self._admission,
            local_peer=self.peer,
            links=self._links,
            dials=self._dials,
        )
        if self.closed and target.peer is not None:
            reason = LinkFailure.DATA_CAP_REACHED
        if reason or target.peer is None:
            self._loop.call_soon(self._emit, DialFailed(target.peer, addresses, reason))
            return
        timer = self._loop.call_later(
            self._limits.dial_s_max, self._dial_failed, target.peer, LinkFailure.TIMEOUT
        )
        self._dials[target.peer] = (addresses, timer)
        self._loop.call_soon(self._connect, target.peer, target.addresses)

    def _dial_failed(self, peer: PeerId, reason: str) -> None:
        if (dial := self._dials.pop(peer, None)) is not None:
            dial[1].cancel()
            self._emit(DialFailed(peer, dial[0], reason))

    def _connect(self, peer: PeerId, addresses: tuple[str, ...]) -> None:
        if not self.listening or peer not in self._dials:
            return
        found = [
            host
            for address in addresses
            if (host := self._network.hosts.get(address)) and host.listening and not host.closed
        ]
        remote = next((host for host in found if host.peer == peer), None)
        if remote is None:
            self._dial_failed(peer, LinkFailure.OTHER_PEER if found else "nobody listens there")
        elif remote.frozen:
            return  # no answer: the dial ends at its deadline
        elif reason := self._refusal_reason(remote):
            self._dial_failed(peer, reason)
        elif self.peer in remote._dials and remote.peer < self.peer:
            remote._link(self)  # both dial at once: the lower peer's connection survives
        else:
            self._link(remote)

    def _refusal_reason(self, remote: MemoryTransport) -> str:
        """Return why either side's admission check refuses the link, or an empty string."""
        if self._admission.tag != remote._admission.tag:
            return LinkFailure.OTHER_PROTOCOL
        credentials = self._admission.credentials(remote.peer)
        answer = None
        if len(credentials) <= CREDENTIALS_BYTES_MAX and remote._admission.allows(self.peer):
            answer = remote._admission.verify(self.peer, credentials)
        if answer is None or len(answer) > CREDENTIALS_BYTES_MAX:
            return LinkFailure.NOT_ADMITTED
        return self._admission.verify_reply(remote.peer, answer)

    def _link(self, remote: MemoryTransport) -> None:
        local = _LinkEnd(self)
        remote_end = _LinkEnd(remote)
        local.other = remote_end
        remote_end.other = local
        for end in (local, remote_end):
            host = end.owner
            other = end.other.owner
            if (old := host._links.get(other.peer)) is not None:
                self._close_link(old, "the peer dialed again", LinkFailure.CONNECTION_LOST)
            if (dial := host._dials.pop(other.peer, None)) is not None:
                dial[1].cancel()
            host._links[other.peer] = end
        remote._emit(PeerUp(self.peer, self._address, False))
        self._emit(PeerUp(remote.peer, remote._address, True))

    def send(self, peer: PeerId, frame: bytes, *, bulk: bool = False) -> bool:
        check_frame(frame, self._limits, bulk=bulk)
        end = self._links.get(peer)
        if end is None or end.closing is not None or self._loop is None:
            return False
        if bulk:
            if end.bulk_bytes + len(frame) > self._limits.bulk_queue_bytes_max:
                end.room_wanted = True
                return False
            end.bulk_bytes += len(frame)
            end.bulk.append(frame)
        else:
            if len(end.control) >= CONTROL_QUEUE_FRAMES_MAX:
                end.control.popleft()
                end.traffic.frames_dropped += 1
            end.control.append(frame)
        self._loop.call_soon(self._pump, end)
        return True

    def has_bulk_queued(self, peer: PeerId) -> bool:
        return peer in self._links and bool(self._links[peer].bulk)

    def _pump(self, end: _LinkEnd) -> None:
        """Deliver one control frame, and begin to move the next piece of bulk.

        Called for every queued frame, and by `hangup`.
        """
        if self._is_stalled(end):
            return
        if end.control:
            self._count(end, len(end.control[0]))
            if end.up:
                self._deliver(end, end.control.popleft(), bulk=False)
        local = self._counter
        remote = end.other.owner._counter
        if end.up and end.bulk and end.next_piece is None and local.flow is remote.flow is Flow.ALL:
            size = piece_bytes(
                min(local.up.rate, remote.down.rate), len(end.bulk[0]) - end.bulk_bytes_moved
            )
            loop = asyncio.get_running_loop()
            wait = max(limiter.book(size, loop.time()) for limiter in (local.up, remote.down))
            end.next_piece = loop.call_later(wait, self._move_piece, end, size)
        if end.up and end.closing is not None and not end.control and not end.bulk:
            self._close_link(end, end.closing, LinkFailure.HUNG_UP)

    def _is_stalled(self, end: _LinkEnd) -> bool:
        return not end.up or self.frozen or end.other.owner.frozen

    def _deliver(self, end: _LinkEnd, frame: bytes, *, bulk: bool) -> None:
        end.traffic.bytes_sent += len(frame)
        remote = end.other.owner
        try:
            check_frame(frame, remote._limits, bulk=bulk)
        except ValueError as error:
            self._close_link(end.other, str(error), LinkFailure.CONNECTION_LOST)
            return
        end.other.traffic.bytes_received += len(frame)
        remote._emit(Frame(self.peer, frame))

    def _move_piece(self, end: _LinkEnd, size: int) -> None:
        """Move `size` bytes of the first bulk frame; deliver the frame when it is complete."""
        end.next_piece = None
        for limiter in (self._counter.up, end.other.owner._counter.down):
            limiter.refund(size)  # Refund the reservation, because `_count` charges these bytes.
        if self._is_stalled(end):
            return
        end.last_bulk_at = asyncio.get_running_loop().time()
        self._count(end, size)
        end.bulk_bytes_moved += size
        if end.up and end.bulk_bytes_moved == len(end.bulk[0]):
            end.bulk_bytes_moved = 0
            frame = end.bulk.popleft()
            end.bulk_bytes -= len(frame)
            if (
                end.room_wanted
                and end.bulk_bytes <= self._limits.bulk_queue_bytes_max // 2
                and self._bulk_room_callback is not None
            ):
                end.room_wanted = False
                self._bulk_room_callback(end.other.owner.peer)
            self._deliver(end, frame, bulk=True)
        self._pump(end)

    def _count(self, end: _LinkEnd, size: int) -> None:
        now = asyncio.get_running_loop().time()
        other = end.other.owner
        if self._counter.sent(size, now):
            self._apply_data_cap()
        if other._counter.received(size, now):
            other._apply_data_cap()

    def set_data_cap(self, cap: DataCap, changed: Callable[[Flow], None]) -> None:
        if self._loop is not None:
            self._on_flow = changed
            if self._counter.set_data_cap(cap):
                self._loop.call_soon(self._apply_data_cap)

    def _apply_data_cap(self) -> None:
        """Close links or resume bulk after the allowed flow has changed."""
        loop = asyncio.get_running_loop()
        flow = self._counter.flow
        for end in list(self._links.values()):
            recent = max(end.last_bulk_at, end.other.last_bulk_at) > loop.time() - BULK_RECENT_S
            if flow is Flow.NOTHING:
                self._close_link(end, LinkFailure.DATA_CAP_REACHED, LinkFailure.HUNG_UP)
            elif flow is Flow.CONTROL and (recent or end.bulk or end.other.bulk):
                self._close_link(end, LinkFailure.BULK_CAP_REACHED, LinkFailure.HUNG_UP)
            elif flow is Flow.ALL:
                for side in (end, end.other):
                    loop.call_soon(side.owner._pump, side)
        for peer in list(self._dials) if flow is Flow.NOTHING else ():
            self._dial_failed(peer, LinkFailure.DATA_CAP_REACHED)
        loop.call_soon(self._on_flow, flow)

    @property
    def closed(self) -> bool:
        """True if the data cap is used up."""
        return self._counter.flow is Flow.NOTHING

    def hangup(self, peer: PeerId, reason: str) -> None:
        end = self._links.get(peer)
        if end is None or end.closing is not None or self._loop is None:
            return
        end.closing = reason
        self._loop.call_soon(self._pump, end)
        self._loop.call_later(
            self._limits.hangup_s_max, self._close_link, end, reason, LinkFailure.HUNG_UP
        )

    def _close_link(self, end: _LinkEnd, reason: str, other_reason: str) -> None:
        """Close a link on both sides, each with its own reason."""
        for side, side_reason in ((end, reason), (end.other, other_reason)):
            if side.up:
                side.up = False
                peer = side.other.owner.peer
                del side.owner._links[peer]
                side.owner._emit(PeerDown(peer, side_reason))

    def vanish(self, reason: str) -> None:
        """Close all links and dials at once; this side's driver gets no event."""
        self.listening = False
        self._on_event = None
        for _, timer in self._dials.values():
            timer.cancel()
        self._dials.clear()
        for end in list(self._links.values()):
            self._close_link(end, reason, reason)

    async def stop(self) -> None:
        self.vanish(LinkFailure.HUNG_UP)

    @property
    def addresses(self) -> tuple[str, ...]:
        return (f"{self._address}/p2p/{peer_text(self.peer)}",) if self.listening else ()

    def traffic(self) -> dict[PeerId, Traffic]:
        return {peer: replace(end.traffic) for peer, end in self._links.items()}

    @property
    def total(self) -> Traffic:
        return replace(self._counter.total)
