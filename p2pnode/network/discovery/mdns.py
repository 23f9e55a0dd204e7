"""Find peers in the local network through multicast DNS, using the zeroconf library.

The announcement is libp2p's standard service, so other libp2p programs understand it:
`_p2p._udp.local`, a random instance name, and TXT strings `dnsaddr=<multiaddr>/p2p/<id>`. An extra
string `p2pnode=<tag>` identifies the swarm without revealing its name. Announcements with another
tag are ignored.

The node announces itself only on interfaces that it listens on. Each session first waits for its
own announcement to arrive, because otherwise no peer can receive it either.

All tables here are bounded. zeroconf 0.150 keeps at most 10,000 cached records and 512 deferred
queries. It would parse packets of 9 kB, which takes up to 34 ms, so `PacketFilter` drops them.

See libp2p's mDNS specification (discovery/mdns.md), RFC 6762 and RFC 6763.
"""

import asyncio
import errno
import logging
import secrets
import socket
import time
from collections import deque
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager, suppress
from hashlib import sha256
from typing import Any, cast

from zeroconf import Error as ZeroconfError
from zeroconf import ServiceStateChange, Zeroconf
from zeroconf.asyncio import AsyncServiceBrowser, AsyncServiceInfo, AsyncZeroconf

from p2pnode.config.multiaddr import is_loopback, machine_ips
from p2pnode.errors import with_hints
from p2pnode.network.discovery.interface import OnAddresses
from p2pnode.protocols.api.token_buckets import TokenBuckets
from p2pnode.protocols.wire.identity import PeerId, peer_text

log = logging.getLogger(__name__)

SERVICE = "_p2p._udp.local."
# Interval for checking this node's addresses, and for the liveness calls to `found`.
CHECK_S = 15.0
# Sockets are reopened after this long, because switches and access points forget group members.
SESSION_S_MAX = 900.0
# To receive this node's announcement. RFC 6762 requires 0.75 s of probing before it is sent.
OWN_ANNOUNCEMENT_S_MAX = 8.0
RESOLVE_S_MAX = 1.5  # To fetch a TXT record that didn't arrive with its instance name.
WAITING_MAX = 128  # Instances whose TXT record is missing. Further ones are ignored.
INSTANCES_MAX = 64  # Remembered instances of this swarm.
ADDRESSES_MAX = 8  # Per instance. A dial tries no more than this.
STRING_BYTES_MAX = 255  # RFC 6763 §6.1
LABEL_BYTES_MAX = 63  # RFC 1035 §2.3.4
STRINGS_MAX = 64  # Strings that are read from one TXT record.
# Twice the size of p2pnode's announcements. Parsing such a packet takes up to 8 ms.
PACKET_BYTES_MAX = 2048
# An honest host sends a few packets at first, and then one per minute.
SENDER_BYTES_PER_S = 32 * 1024
SENDER_BYTES_BURST = 256 * 1024
SENDERS_MAX = 256  # Senders with a token bucket: a large local network.
MDNS_PORT = 5353

_TURN_OFF = "set mdns = false"
_NO_PERMISSION = with_hints(
    "multicast is not permitted", "grant this process access to the local network", _TURN_OFF
)
_OPEN_ERRORS: dict[int | None, str] = {
    errno.EADDRINUSE: with_hints(
        "UDP port 5353 is held by a program that doesn't share it", "stop that program", _TURN_OFF
    ),
    errno.EACCES: _NO_PERMISSION,
    errno.EPERM: _NO_PERMISSION,
}


class MdnsError(Exception):
    """Multicast DNS is unavailable. The message includes a remedy."""


def swarm_tag(rendezvous: bytes) -> str:
    """Return the 32 hex digits that identify a swarm in the local network."""
    return sha256(b"p2pnode mdns" + rendezvous).hexdigest()[:32]


def encode_txt_record(tag: str, addresses: Sequence[str]) -> bytes:
    """Encode the swarm's tag and as many of the `addresses` as fit."""
    strings = [
        b"p2pnode=" + tag.encode(),
        *(b"dnsaddr=" + address.encode() for address in addresses[:ADDRESSES_MAX]),
    ]
    return b"".join(
        bytes((len(string),)) + string for string in strings if len(string) <= STRING_BYTES_MAX
    )


def parse_txt_record(text: bytes, tag: str) -> tuple[str, ...]:
    """Return the addresses in a TXT record if it has this `tag`. Never raises."""
    strings: list[bytes] = []
    while text and len(strings) < STRINGS_MAX:
        end = 1 + text[0]
        strings.append(text[1:end])
        text = text[end:]
    if b"p2pnode=" + tag.encode() not in strings:
        return ()
    addresses = [
        string.removeprefix(b"dnsaddr=").decode("ascii", "replace")
        for string in strings
        if string.startswith(b"dnsaddr=")
    ]
    return tuple(addresses[:ADDRESSES_MAX])


class Mdns:
    """The `PushSource` that announces this node and finds other members in the local network.

    Args:
        peer: This node's peer id.
        rendezvous: The swarm's 20-byte rendezvous key.
        addresses: Returns this node's current listen addresses.
    """

    def __init__(
        self, peer: PeerId, rendezvous: bytes, addresses: Callable[[], Sequence[str]]
    ) -> None:
        self._own_suffix = f"/p2p/{peer_text(peer)}"
        self._tag = swarm_tag(rendezvous)
        self._addresses = addresses

    async def listen(self, found: OnAddresses) -> None:
        """Announce this node and report other members until cancelled.

        Raises:
            MdnsError: Multicast DNS is unavailable.
        """
        while True:  # Start a new session whenever the addresses change.
            addresses = self._lan_addresses()
            end = time.monotonic() + SESSION_S_MAX
            async with self.announced(found):
                while time.monotonic() < end and self._lan_addresses() == addresses:
                    found(())
                    await asyncio.sleep(CHECK_S)

    @asynccontextmanager
    async def announced(self, found: OnAddresses) -> AsyncIterator[None]:
        """Announce this node within the context, which begins once the announcement is received.

        Raises:
            MdnsError: Multicast DNS is unavailable.
        """
        addresses = self._lan_addresses()
        interfaces = multicast_interfaces(addresses)
        name = secrets.token_hex(16)
        announcement = AsyncServiceInfo(
            SERVICE,
            f"{name}.{SERVICE}",
            port=_first_port(addresses),
            # Passed as bytes, because a dict can't hold repeated keys.
            properties=encode_txt_record(self._tag, addresses),
            server=f"{name}.local.",
            parsed_addresses=list(interfaces),
        )

        def report_others(seen: Sequence[str]) -> None:
            found([address for address in seen if not address.endswith(self._own_suffix)])

        async with _open(interfaces) as zeroconf:
            browser = MdnsBrowser(zeroconf.zeroconf, announcement.name, self._tag, report_others)
            async with browser.open():
                await zeroconf.async_register_service(announcement)
                try:
                    async with asyncio.timeout(OWN_ANNOUNCEMENT_S_MAX):
                        await browser.own_announcement_seen.wait()
                except TimeoutError:
                    names = ", ".join(interfaces)
                    problem = f"multicast packets sent on {names} are not received"
                    hint = "allow UDP port 5353 in the firewall"
                    raise MdnsError(with_hints(problem, hint)) from None
                yield

    def _lan_addresses(self) -> list[str]:
        """Return this node's direct IP addresses.

        Loopback is included only if there are no others.
        """
        local = sorted(
            address
            for address in self._addresses()
            if "/p2p-circuit" not in address and leading_ip(address)
        )
        return [address for address in local if not is_loopback(leading_ip(address))] or local


class PacketFilter(asyncio.DatagramProtocol):
    """Passes packets to zeroconf, unless they are too large or their sender exceeds its rate."""

    def __init__(self, zeroconf: asyncio.DatagramProtocol) -> None:
        self._zeroconf = zeroconf
        self._senders = TokenBuckets[str](SENDER_BYTES_PER_S, SENDER_BYTES_BURST, SENDERS_MAX)

    def datagram_received(self, data: bytes, addr: Any) -> None:
        # Dropping a packet is safe, because announcements are repeated.
        if len(data) > PACKET_BYTES_MAX:
            return
        if self._senders.take(addr[0], time.monotonic(), len(data)):
            self._zeroconf.datagram_received(data, addr)

    def error_received(self, exc: Exception) -> None:
        """Log a failed send without zeroconf's traceback. It is normal after a network change."""
        log.debug("multicast DNS can't send: %s", exc)


class MdnsBrowser:
    """Tracks the service instances of one session, and reports the addresses of members."""

    def __init__(self, zeroconf: Zeroconf, instance: str, tag: str, found: OnAddresses) -> None:
        self._zeroconf = zeroconf
        self._instance = instance
        self._tag = tag
        self._found = found
        self._known: dict[str, tuple[str, ...]] = {}
        self._waiting: deque[str] = deque()
        self._has_waiting = asyncio.Event()
        self.own_announcement_seen = asyncio.Event()

    @asynccontextmanager
    async def open(self) -> AsyncIterator[None]:
        """Browse for the duration of the context."""
        async with AsyncServiceBrowser(self._zeroconf, SERVICE, handlers=[self._on_change]):
            resolver = asyncio.create_task(self._resolve_waiting())
            try:
                yield
            finally:
                resolver.cancel()
                await asyncio.wait((resolver,))

    def _on_change(
        self, zeroconf: Zeroconf, service_type: str, name: str, state_change: ServiceStateChange
    ) -> None:
        if name == self._instance:
            self.own_announcement_seen.set()
        elif state_change is ServiceStateChange.Removed:
            self._known.pop(name, None)
        elif any(len(part.encode()) > LABEL_BYTES_MAX for part in name.split(".")):
            # The label is not UTF-8 and grew when it was decoded. Queries repeat cached records, so
            # this record would make every query fail.
            cache = self._zeroconf.cache
            records = cache.entries_with_name(SERVICE)
            cache.async_remove_records(
                [record for record in records if getattr(record, "alias", None) == name]
            )
        elif (
            not self._read(name) and len(self._waiting) < WAITING_MAX and name not in self._waiting
        ):
            self._waiting.append(name)
            self._has_waiting.set()

    def _read(self, name: str) -> bool:
        """Report an instance's addresses if it is a member. Return False if its TXT is missing.

        This must not raise, or zeroconf would report no further instances in this session.
        """
        try:
            info = AsyncServiceInfo(SERVICE, name)
        except ZeroconfError:  # Any host can announce an invalid name for this service.
            return True
        info.load_from_cache(self._zeroconf)
        if not info.text:
            return False
        addresses = parse_txt_record(info.text, self._tag)
        if addresses and addresses != self._known.get(name):
            self._known.pop(name, None)
            self._known[name] = addresses
            if len(self._known) > INSTANCES_MAX:
                del self._known[next(iter(self._known))]
            self._found(addresses)
        return True

    async def _resolve_waiting(self) -> None:
        """Query the missing TXT records, one at a time."""
        while True:
            while self._waiting:
                name = self._waiting[0]
                # The query repeats the instance's cached records, which may not fit.
                with suppress(ZeroconfError):
                    await AsyncServiceInfo(SERVICE, name).async_request(
                        self._zeroconf, RESOLVE_S_MAX * 1000
                    )
                self._read(name)
                self._waiting.popleft()
            self._has_waiting.clear()
            await self._has_waiting.wait()


@asynccontextmanager
async def _open(interfaces: Sequence[str]) -> AsyncIterator[AsyncZeroconf]:
    """Open multicast DNS on these interfaces, and withdraw the announcement on exit."""
    try:
        # Test the port first, because zeroconf leaks its socket if binding fails.
        with socket.socket(type=socket.SOCK_DGRAM) as trial:
            for option in (socket.SO_REUSEADDR, socket.SO_REUSEPORT):
                trial.setsockopt(socket.SOL_SOCKET, option, 1)
            trial.bind(("", MDNS_PORT))
        zeroconf = AsyncZeroconf(interfaces=list(interfaces))
    except OSError as error:
        message = with_hints(
            f"no multicast on {', '.join(interfaces)} ({error.strerror or error})",
            f"if that is intended, {_TURN_OFF}",
        )
        raise MdnsError(_OPEN_ERRORS.get(error.errno, message)) from error
    try:
        await zeroconf.zeroconf.async_wait_for_start()
        engine = zeroconf.zeroconf.engine
        for transport in {endpoint.transport for endpoint in (*engine.readers, *engine.senders)}:
            transport.set_protocol(
                PacketFilter(cast(asyncio.DatagramProtocol, transport.get_protocol()))
            )
        yield zeroconf
    finally:
        # Close in a separate task. In a cancelled task, the sockets might stay open.
        await asyncio.create_task(zeroconf.async_close())


def _first_port(addresses: Sequence[str]) -> int:
    for address in addresses:
        parts = address.split("/")
        if len(parts) > 4 and parts[4].isdecimal():
            return int(parts[4])
    return 0


def leading_ip(address: str) -> str:
    """Return the IP address that a multiaddr starts with, or an empty string."""
    parts = address.split("/", 3)
    return parts[2] if len(parts) > 3 and parts[1] in ("ip4", "ip6") else ""


def multicast_interfaces(addresses: Sequence[str]) -> tuple[str, ...]:
    """Choose this machine's IP addresses to use for multicast, out of `addresses`.

    IPv4 is preferred over IPv6, and loopback is a last resort.

    Raises:
        MdnsError: No address is usable.
    """
    local = sorted(set(machine_ips()).intersection(map(leading_ip, addresses)))
    external = [ip for ip in local if not is_loopback(ip)]
    usable = external or [ip for ip in local if ":" not in ip]  # ::1 has no multicast.
    if not usable:
        hint = "listen on an address of the local network, for example /ip4/0.0.0.0/tcp/4001"
        raise MdnsError(with_hints("no usable interface", hint))
    return tuple([ip for ip in usable if ":" not in ip] or usable)
