"""Finds peers in the local network by multicast DNS (library zeroconf).

Owns our announcement in the local network, and the choice of what to believe of others'
announcements: addresses of nodes of our own swarm, nothing else. Must never reveal the swarm's name
(a hash of the rendezvous stands for it), announce on an interface that we don't listen on, or keep
more than a bounded table of announcements.

The announcement is libp2p's own service, so that other libp2p programs understand it:
`_p2p._udp.local`, a random instance name, TXT strings `dnsaddr=<multiaddr>/p2p/<id>`. Ours has one
string more, `p2pnode=<tag>`. Each session first waits until it hears its own announcement: if we
don't hear it, no peer does.

Source: libp2p's mDNS specification (discovery/mdns.md); RFC 6762, RFC 6763. Bounds below us, in
zeroconf 0.150: 10,000 cached records, 512 deferred queries. It reads packets of 9 kB, which take up
to 34 ms; `ShortPackets` drops them.
"""

from __future__ import annotations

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

from p2pnode.config.config import Config
from p2pnode.config.multiaddr import is_loopback, machine_ips
from p2pnode.network.discovery.interface import NodeContext, OnAddresses
from p2pnode.protocols.api.token_buckets import TokenBuckets
from p2pnode.protocols.wire.identity import PeerId, peer_text

log = logging.getLogger(__name__)

SERVICE = "_p2p._udp.local."
# Between two checks of our addresses; also between two calls of `found` that show that we still
# listen.
CHECK_S = 15.0
# Then everything is opened and announced again: interfaces, switches and access points forget.
SESSION_S_MAX = 900.0
# For our own announcement to come back; RFC 6762 wants 0.75 s of probing before it is sent.
OURSELVES_S_MAX = 8.0
RESOLVE_S_MAX = 1.5  # for an instance to send its text, if that didn't come along with its name
WAITING_MAX = 128  # instances whose text we have yet to ask for; further ones are left out
INSTANCES_MAX = 64  # instances of our swarm that are kept
ADDRESSES_MAX = 8  # of one instance, and of ourselves: as many as a dial tries
STRING_BYTES_MAX = 255  # RFC 6763 §6.1
LABEL_BYTES_MAX = 63  # RFC 1035 §2.3.4
STRINGS_MAX = 64  # of one text that are read
# Twice the size of our own announcements; reading a packet takes up to 8 ms.
PACKET_BYTES_MAX = 2048
# an honest machine sends a packet a minute, and a few at first
SENDER_BYTES_PER_S = 32 * 1024
SENDER_BYTES_BURST = 256 * 1024
SENDERS_MAX = 256  # whose packets are counted: a large local network
REASONS: dict[int | None, str] = {  # why multicast can't be opened, by errno
    errno.EADDRINUSE: (
        "UDP port 5353 is held by a program that doesn't share it; stop that program, or set mdns "
        "= false"
    ),
    **dict.fromkeys(
        (errno.EACCES, errno.EPERM),
        "no right to use multicast; run with more rights, or set mdns = false",
    ),
}


class MdnsError(Exception):
    """Multicast DNS can't be used here; the text says what to do."""


def swarm_tag(rendezvous: bytes) -> str:
    """Return the tag that stands for a swarm in the local network: 32 hexadecimal digits from its
    20-byte rendezvous.
    """
    return sha256(b"p2pnode mdns" + rendezvous).hexdigest()[:32]


def encode_txt_record(tag: str, addresses: Sequence[str]) -> bytes:
    """Return the TXT record's strings: the addresses (multiaddrs with /p2p/), as many as fit, and
    our tag.
    """
    strings = [
        b"p2pnode=" + tag.encode(),
        *(b"dnsaddr=" + address.encode() for address in addresses[:ADDRESSES_MAX]),
    ]
    return b"".join(
        bytes((len(string),)) + string for string in strings if len(string) <= STRING_BYTES_MAX
    )


def parse_txt_record(text: bytes, tag: str) -> tuple[str, ...]:
    """Return the addresses in the TXT record of a node with our tag; none for any other record.

    Never raises.
    """
    strings: list[bytes] = []
    while text and len(strings) < STRINGS_MAX:
        end = 1 + text[0]
        strings.append(text[1:end])
        text = text[end:]
    if b"p2pnode=" + tag.encode() not in strings:
        return ()
    found = [
        string[8:].decode("ascii", "replace")
        for string in strings
        if string.startswith(b"dnsaddr=")
    ]
    return tuple(found[:ADDRESSES_MAX])


class MdnsSource:
    """Source of members in the local network."""

    def __init__(self, node: NodeContext) -> None:
        self._mdns = Mdns(node.peer, node.rendezvous, lambda: node.transport.local_addresses)

    @staticmethod
    def enabled(config: Config) -> bool:
        """Return True if `mdns` is on."""
        return config.mdns

    async def listen(self, found: OnAddresses) -> None:
        """See `PushSource.listen`. Raises MdnsError when multicast DNS can't be used now."""
        await self._mdns.listen(found)


class Mdns:
    """Announces this node and finds others.

    `rendezvous`: 20 bytes for the swarm; `addresses`: returns our listen addresses.
    """

    def __init__(
        self, peer: PeerId, rendezvous: bytes, addresses: Callable[[], Sequence[str]]
    ) -> None:
        self._ours = f"/p2p/{peer_text(peer)}"
        self._tag = swarm_tag(rendezvous)
        self._addresses = addresses

    async def listen(self, found: OnAddresses) -> None:
        """Announce this node and find others, until cancelled.

        Raises MdnsError when multicast DNS can't be used now.
        """
        while True:  # a session for each set of interfaces and addresses
            addresses = self._local()
            end = time.monotonic() + SESSION_S_MAX
            async with self.announced(found):
                while time.monotonic() < end and self._local() == addresses:
                    found(())
                    await asyncio.sleep(CHECK_S)

    @asynccontextmanager
    async def announced(self, found: OnAddresses) -> AsyncIterator[tuple[str, ...]]:
        """Announce this node in the block, which begins once we hear the announcement.

        Yields interfaces. Raises MdnsError.
        """
        addresses = self._local()
        interfaces = multicast_interfaces(addresses)
        name = secrets.token_hex(16)
        announcement = AsyncServiceInfo(
            SERVICE,
            f"{name}.{SERVICE}",
            port=next(
                (
                    int(part)
                    for address in addresses
                    for part in address.split("/")[4:5]
                    if part.isdecimal()
                ),
                0,
            ),
            # As bytes: a dict can't repeat a key.
            properties=encode_txt_record(self._tag, addresses),
            server=f"{name}.local.",
            parsed_addresses=list(interfaces),
        )
        async with _open(interfaces) as zeroconf:
            browser = MdnsBrowser(
                zeroconf.zeroconf,
                announcement.name,
                self._tag,
                lambda heard: found([one for one in heard if not one.endswith(self._ours)]),
            )
            async with browser.open():
                await zeroconf.async_register_service(announcement)
                try:
                    async with asyncio.timeout(OURSELVES_S_MAX):
                        await browser.ourselves.wait()
                except TimeoutError:
                    where = ", ".join(interfaces)
                    raise MdnsError(
                        f"what is sent to multicast on {where} doesn't come back; let UDP port "
                        "5353 through the firewall"
                    ) from None
                yield interfaces

    def _local(self) -> list[str]:
        """Return our addresses in the local network; loopback only if there are no others."""
        ours = sorted(
            address
            for address in self._addresses()
            if "/p2p-circuit" not in address and leading_ip(address)
        )
        return [address for address in ours if not is_loopback(leading_ip(address))] or ours


class ShortPackets(asyncio.DatagramProtocol):
    """Passes packets on to zeroconf, unless they are too long, or their sender sends too many."""

    def __init__(self, zeroconf: asyncio.DatagramProtocol) -> None:
        self._zeroconf = zeroconf
        self._senders = TokenBuckets[str](SENDER_BYTES_PER_S, SENDER_BYTES_BURST, SENDERS_MAX)

    def datagram_received(self, data: bytes, addr: Any) -> None:
        """Read a packet or drop it: multicast DNS repeats what matters."""
        if len(data) <= PACKET_BYTES_MAX and self._senders.take(
            addr[0], time.monotonic(), len(data)
        ):
            self._zeroconf.datagram_received(data, addr)

    def error_received(self, exc: Exception) -> None:
        """Note a failed send, as after a change of the network; zeroconf would log a traceback.

        `Mdns` follows the change.
        """
        log.debug("multicast DNS can't send: %s", exc)


class MdnsBrowser:
    """Instances of our service that were heard in one session, with their addresses."""

    def __init__(self, zeroconf: Zeroconf, instance: str, tag: str, found: OnAddresses) -> None:
        self._zeroconf = zeroconf
        self._instance = instance
        self._tag = tag
        self._found = found
        self._known: dict[str, tuple[str, ...]] = {}
        self._waiting: deque[str] = deque()
        self._more = asyncio.Event()
        self.ourselves = asyncio.Event()

    @asynccontextmanager
    async def open(self) -> AsyncIterator[None]:
        """Listen in this block."""
        async with AsyncServiceBrowser(self._zeroconf, SERVICE, handlers=[self._on_change]):
            asking = asyncio.create_task(self._ask_for_ever())
            try:
                yield
            finally:
                asking.cancel()
                await asyncio.wait((asking,))

    def _on_change(
        self, zeroconf: Zeroconf, service_type: str, name: str, state_change: ServiceStateChange
    ) -> None:
        if name == self._instance:
            self.ourselves.set()
        elif state_change is ServiceStateChange.Removed:
            self._known.pop(name, None)
        elif any(len(part.encode()) > LABEL_BYTES_MAX for part in name.split(".")):
            # Not UTF-8: longer once read.
            # Our questions repeat the cached records, and this record would make them fail.
            cache = self._zeroconf.cache
            cache.async_remove_records(
                [
                    one
                    for one in cache.entries_with_name(SERVICE)
                    if getattr(one, "alias", None) == name
                ]
            )
        elif (
            not self._read(name) and len(self._waiting) < WAITING_MAX and name not in self._waiting
        ):
            self._waiting.append(name)
            self._more.set()

    def _read(self, name: str) -> bool:
        """Read an instance's text, and report its addresses if it is in our swarm.

        Returns False when the text is missing.

        Must not raise: zeroconf would report no further instance in this session.
        """
        try:
            info = AsyncServiceInfo(SERVICE, name)
        except ZeroconfError:  # anybody may announce a name of another kind as one of ours
            return True
        info.load_from_cache(self._zeroconf)
        if not info.text:
            return False
        found = parse_txt_record(info.text, self._tag)
        if found and found != self._known.get(name):
            self._known.pop(name, None)
            self._known[name] = found
            if len(self._known) > INSTANCES_MAX:
                del self._known[next(iter(self._known))]
            self._found(found)
        return True

    async def _ask_for_ever(self) -> None:
        """Ask for the missing texts, one at a time."""
        while True:
            while self._waiting:
                name = self._waiting[0]
                # The question repeats the known records of the instance, which may not fit.
                with suppress(ZeroconfError):
                    await AsyncServiceInfo(SERVICE, name).async_request(
                        self._zeroconf, RESOLVE_S_MAX * 1000
                    )
                self._read(name)
                self._waiting.popleft()
            self._more.clear()
            await self._more.wait()


@asynccontextmanager
async def _open(interfaces: Sequence[str]) -> AsyncIterator[AsyncZeroconf]:
    """Open multicast on these interfaces; at the end tell others that we are gone.

    Raises MdnsError.
    """
    try:
        # Fails where zeroconf would, which leaves its socket open then.
        with socket.socket(type=socket.SOCK_DGRAM) as probe:
            for option in (socket.SO_REUSEADDR, socket.SO_REUSEPORT):
                probe.setsockopt(socket.SOL_SOCKET, option, 1)
            probe.bind(("", 5353))
        zeroconf = AsyncZeroconf(interfaces=list(interfaces))
    except OSError as error:
        why = (
            f"no multicast on {', '.join(interfaces)} ({error.strerror or error}); set mdns = "
            "false if that is meant to be"
        )
        raise MdnsError(REASONS.get(error.errno, why)) from error
    try:
        await zeroconf.zeroconf.async_wait_for_start()
        engine = zeroconf.zeroconf.engine
        for transport in {one.transport for one in (*engine.readers, *engine.senders)}:
            transport.set_protocol(
                ShortPackets(cast(asyncio.DatagramProtocol, transport.get_protocol()))
            )
        yield zeroconf
    finally:
        # When a cancelled task closes it directly, its sockets may stay open.
        await asyncio.create_task(zeroconf.async_close())


def leading_ip(address: str) -> str:
    """Return the IP address that a multiaddr begins with, '' if there is none."""
    parts = address.split("/", 3)
    return parts[2] if len(parts) > 3 and parts[1] in ("ip4", "ip6") else ""


def multicast_interfaces(addresses: Sequence[str]) -> tuple[str, ...]:
    """Return our IP addresses for multicast: IPv4 if there are any, loopback if there is nothing
    else.

    Raises MdnsError.
    """
    ours = sorted(set(machine_ips()).intersection(map(leading_ip, addresses)))
    outward = [ip for ip in ours if not is_loopback(ip)]
    usable = outward or [ip for ip in ours if ":" not in ip]  # there is no multicast on ::1
    if not usable:
        raise MdnsError(
            "no interface to use: listen on an address of the local network, for example "
            "/ip4/0.0.0.0/tcp/4001"
        )
    return tuple([ip for ip in usable if ":" not in ip] or usable)
