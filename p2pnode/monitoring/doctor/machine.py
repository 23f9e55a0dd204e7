"""Checks of this machine: directory and keys, disk, open files, clock.

Owns those checks. Reads modes and numbers only, never a key's content beyond its length.
"""

from __future__ import annotations

import asyncio
import contextlib
import errno
import ipaddress
import os
import resource
import secrets
import shutil
import socket
import stat
import sys
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path

from p2pnode.config.addresses import CIRCUIT
from p2pnode.config.config import Config, command
from p2pnode.config.invitation import date
from p2pnode.config.multiaddr import endpoint, is_loopback, outward, packed, with_ipv6
from p2pnode.monitoring.doctor.finding import Finding, fail, ok, unknown, warn
from p2pnode.monitoring.status import NodeStatus
from p2pnode.network.access.keyring import RENDEZVOUS_BYTES
from p2pnode.network.addresses import explain_bind_error
from p2pnode.network.dial_trace import parse_dial_target
from p2pnode.network.limits import TransportLimits
from p2pnode.network.open_files import files_needed
from p2pnode.protocols.wire.identity import KEY_BYTES, PeerId
from p2pnode.storage.directory import CHMOD_HINT, DIRECTORY_MODE, KEY_FILE, LOOPS, parse_seed
from p2pnode.storage.durable import FILE_MODE

DISK_BYTES_FAIL = 64 << 20  # with less room, the state or a model of some size can't be written
DISK_BYTES_WARN = 1 << 30  # peers' models wait here, four times the largest one at most
# 2026-01-01, the year in which this program was written: an earlier clock is wrong.
RELEASED = 1_767_225_600.0
LOOPS_MAX = 5  # directories of training loops that are named
FUTURE_S = 3600.0  # a file of ours with a later time shows that the clock was set back

_OTHERS = stat.S_IRWXG | stat.S_IRWXO
_SECRETS = (KEY_FILE, "swarm.key")  # proves our identity; admits others


def check_directory(directory: Path) -> Iterator[Finding]:
    """Check that the data directory exists, is ours, and is closed to others; the same for its
    keys.
    """
    about = str(directory)
    other = "choose another with --data-dir"
    try:
        found = directory.stat()
    except FileNotFoundError:
        yield ok(
            "directory",
            f"{directory} is not there yet; {command('run', directory)} makes it",
            about=about,
        )
        return
    except OSError as error:
        yield fail("directory", f"{directory} can't be read ({error.strerror})", other, about)
        return
    if not stat.S_ISDIR(found.st_mode):
        yield fail("directory", f"{directory} is no directory", other, about)
    elif os.geteuid() not in (0, found.st_uid):  # root may examine the directory of a service
        yield fail(
            "directory",
            f"{directory} belongs to another user",
            f"run as that user, or `chown -R $USER {directory}`",
            about,
        )
    elif found.st_mode & _OTHERS:
        text = f"other users can {_rights(found.st_mode)} the data directory {directory}"
        yield fail(
            "directory",
            text,
            f"run `chmod {DIRECTORY_MODE:o} {directory}` or choose another --data-dir "
            f"({CHMOD_HINT})",
            about,
        )
    elif os.statvfs(directory).f_flag & os.ST_RDONLY:
        text = f"the disk of {directory} can only be read"
        yield fail("directory", text, "mount it for writing, or choose another --data-dir", about)
    elif not os.access(directory, os.W_OK | os.X_OK):
        yield fail(
            "directory",
            f"{directory} can't be written",
            f"run `chmod {DIRECTORY_MODE:o} {directory}`",
            about,
        )
    else:
        yield ok("directory", f"the data directory {directory} is closed to others", about=about)
    for loop in sorted(directory.glob(f"{LOOPS}/*/{KEY_FILE}"))[:LOOPS_MAX]:
        yield unknown(
            "loop",
            f"a training loop has a node of its own in {loop.parent}",
            command("doctor", loop.parent),
        )
    for name in _SECRETS:
        yield from _check_secret(directory / name)


def _rights(mode: int) -> str:
    writes = mode & (stat.S_IWGRP | stat.S_IWOTH)
    reads = mode & (stat.S_IRGRP | stat.S_IROTH)
    return (
        "read and write"
        if writes and reads
        else "write in"
        if writes
        else "read"
        if reads
        else "enter"
    )


def _check_secret(path: Path) -> Iterator[Finding]:
    about = str(path)
    chmod = f"run `chmod {FILE_MODE:o} {path}`"
    try:
        mode = path.stat().st_mode
        if mode & _OTHERS:
            text = f"other users can {_rights(mode)} the secret {path}"
            yield fail(
                "key",
                text,
                f"{chmod}; a user who has read it can run a node with this identity",
                about,
            )
        elif not os.access(path, os.R_OK):
            yield fail("key", f"{path} can't be read by this user", f"{chmod} as its owner", about)
        else:
            if path.name == KEY_FILE:
                parse_seed(path.read_bytes())
            yield ok("key", f"{path.name} is closed to others", about=about)
    except FileNotFoundError:
        if path.name == KEY_FILE:
            yield ok(
                "key",
                f"this node has no key yet; {command('run', path.parent)} draws one",
                about=about,
            )
    except OSError as error:
        yield fail(
            "key",
            f"{path} can't be read ({error.strerror})",
            "give it back to the user who runs the node",
            about,
        )
    except ValueError as error:
        yield fail(
            "key",
            f"{path} {error}",
            "restore it from a copy, or remove it to get a new identity",
            about,
        )


def check_disk(directory: Path) -> Iterator[Finding]:
    """Check that there is room for a model and the state."""
    about = str(directory)
    there = next(filter(Path.exists, (directory, *directory.parents)), "/")
    try:
        free = shutil.disk_usage(there).free
    except OSError as error:
        yield unknown(
            "disk", f"the system doesn't tell how much room {directory} has ({error.strerror})"
        )
        return
    text = f"{free / 1e9:.1f} GB are free for {directory}"
    if free < DISK_BYTES_FAIL:
        yield fail(
            "disk",
            f"only {free / 1e6:.0f} MB are free for {directory}",
            "make room, or choose another --data-dir",
            about,
        )
    elif free < DISK_BYTES_WARN:
        yield warn(
            "disk",
            f"only {text}",
            "make room: models of peers wait here until they are merged",
            about,
        )
    else:
        yield ok("disk", text, about=about)


def check_descriptors(pid: int | None) -> Iterator[Finding]:
    """Check that our limit on connections fits under the limit on open files, of process `pid` or
    else of this one.
    """
    limits = TransportLimits()
    need = files_needed(limits)
    have = None
    if pid is None:
        # A daemon raises its own limit up to the hard one.
        have = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
    elif sys.platform == "linux":
        with contextlib.suppress(OSError):  # the process has ended
            have = resource.prlimit(pid, resource.RLIMIT_NOFILE)[0]
    if have == resource.RLIM_INFINITY:
        have = sys.maxsize
    if have is None:
        yield unknown(
            "descriptors",
            f"the system doesn't tell how many files process {pid} may open; it needs {need}",
        )
    elif have < need:
        text = (
            f"the limit on open files is {have}, and {limits.connections_max} connections need "
            f"{need}"
        )
        yield fail(
            "descriptors",
            text,
            f"set LimitNOFILE={4 * need} in its service, or run `ulimit -Hn {4 * need}` as root "
            "before",
        )
    else:
        yield ok("descriptors", f"the limit on open files is {have}; {need} are needed at most")


def check_clock(directory: Path, now: float) -> Iterator[Finding]:
    """Check the clock: it must not be before this program's first year, nor before our own files.

    `now`: Unix seconds.
    """
    says = date(now)
    advice = (
        "set it, or turn on time synchronisation (`timedatectl set-ntp true`); invitations expire "
        "by the clock"
    )
    if now < RELEASED:
        yield fail("clock", f"the clock of this machine says {says}, which is in the past", advice)
        return
    with contextlib.suppress(OSError):
        if any(one.stat().st_mtime > now + FUTURE_S for one in directory.iterdir()):
            yield warn(
                "clock",
                f"the clock says {says}, but files of this node are from later: it was set back",
                advice,
            )
            return
    yield ok("clock", f"the clock says {says}")


# --- listening ------------------------------------------------------------------------------------
# Checks the listen addresses, and from where others can reach us.
#
# Owns those checks. Binds each address for a moment, as the daemon would, and releases it; if a
# daemon runs, it connects to the daemon instead. Only a running daemon knows how others see us
# (NAT, relay, UPnP): `running.py` reports that.


CONNECT_S_MAX = 3.0  # to an address of this machine: microseconds when it works
_HEADER = b"\x13/multistream/1.0.0\n"

Where = tuple[str, int]  # IP address and port


def where_of(address: str) -> Where | None:
    """Return IP address and port of a multiaddr for TCP; None for a relayed address."""
    try:
        return None if CIRCUIT in address else endpoint(packed(address.partition("/p2p/")[0]))
    except ValueError:
        return None


def _ips(addresses: Iterable[str]) -> list[str]:
    """Return the IP addresses of the multiaddrs that are TCP and not relayed."""
    return [where[0] for where in map(where_of, addresses) if where]


async def check_listen(
    config: Config, status: NodeStatus | None, *, mute: bool = False
) -> list[Finding]:
    """Check that each listen address can be bound, or that our daemon answers there.

    `mute`: it runs, and gives no status.
    """
    if mute:
        return [
            unknown("listen", "the daemon that holds this directory doesn't say where it listens")
        ]
    if status:
        told = {address: where for address in status.addresses if (where := where_of(address))}
        found = [
            await _answers(address, where) for address, where in told.items() if _is_ours(where[0])
        ]
        if told and not found:
            first = next(iter(told))
            return [
                unknown(
                    "listen",
                    f"the daemon announces {first}, which is no address of this machine",
                    about=first,
                )
            ]
        return found
    return [await _bindable(address) for address in config.listen]


def _is_ours(ip: str) -> bool:
    """Return True if this machine has the IP address.

    Announced addresses may belong to a router or a relay.
    """
    try:
        with socket.socket(_family(ip), socket.SOCK_DGRAM) as one:
            one.bind((ip, 0))
    except (OSError, UnicodeError):
        return False
    return True


def _family(ip: str) -> socket.AddressFamily:
    return socket.AF_INET6 if ":" in ip else socket.AF_INET


def is_own_network_address(address: str) -> bool:
    """Return True if a multiaddr has an IP address of this machine other than loopback."""
    return any(not is_loopback(ip) and _is_ours(ip) for ip in _ips([address]))


async def _answers(address: str, where: Where) -> Finding:
    try:
        async with asyncio.timeout(CONNECT_S_MAX):
            _, writer = await asyncio.open_connection(*where)
            writer.close()
    except OSError as error:  # also TimeoutError
        why = error.strerror or "no answer"
        text = (
            f"our daemon should listen on {address}, but a connection from this machine fails "
            f"({why})"
        )
        return fail(
            "listen", text, "look at its log, and for a firewall rule on this machine", address
        )
    return ok("listen", f"our daemon listens on {address}", about=address)


async def _bindable(address: str) -> Finding:
    where = where_of(address)
    if where is None:
        return fail(
            "listen",
            f"{address} can't be listened on",
            "use /ip4/0.0.0.0/tcp/4001, or another IP and TCP port",
            address,
        )
    try:
        with socket.socket(_family(where[0])) as one:
            one.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)  # as the daemon does
            if one.family == socket.AF_INET6:
                one.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 1)
            one.bind(where)
            one.listen()
    except OSError as error:
        text, advice = explain_bind_error(address, error)
        if error.errno == errno.EADDRINUSE:
            text = f"port {where[1]} of {address} is taken by {await _who_has(where)}"
        return fail("listen", text, advice, address)
    except (OverflowError, UnicodeError) as error:
        return fail(
            "listen",
            f"{address} can't be listened on ({error})",
            "use an IP address and a port",
            address,
        )
    port = "a free port" if where[1] == 0 else f"port {where[1]}"
    return ok("listen", f"{address} can be listened on, {port}", about=address)


async def _who_has(where: Where) -> str:
    """Return the kind of program that answers on a port of this machine."""
    host = {"0.0.0.0": "127.0.0.1", "::": "::1"}.get(where[0], where[0])  # noqa: S104 - compared, not bound
    with contextlib.suppress(OSError, asyncio.IncompleteReadError):
        async with asyncio.timeout(CONNECT_S_MAX):
            reader, writer = await asyncio.open_connection(host, where[1])
            with contextlib.closing(writer):
                writer.write(_HEADER)
                if await reader.readexactly(len(_HEADER)) == _HEADER:
                    return "another libp2p program, perhaps a second p2pnode"
    return "another program"


# --- the local network ----------------------------------------------------------------------------


async def check_mdns(config: Config) -> list[Finding]:
    """Check that this machine hears its own multicast DNS.

    It can't tell whether a switch or an access point passes it on.
    """
    if not config.mdns:
        return [ok("mdns", "discovery in the local network is switched off (mdns = false)")]
    from p2pnode.network.discovery.mdns import Mdns, MdnsError

    ips = map(outward, _ips(with_ipv6(config.listen)))
    addresses = [
        f"/ip{ipaddress.ip_address(ip).version}/{ip}/tcp/0" for ip in ips if not is_loopback(ip)
    ]
    if not addresses:
        text = (
            "this node has no address in a local network, so nodes nearby aren't found by "
            "themselves"
        )
        return [
            warn(
                "mdns",
                text,
                "connect to a network and listen there, or give the other node's address with "
                "--join",
            )
        ]
    nobody = Mdns(
        PeerId(secrets.token_bytes(KEY_BYTES)),
        secrets.token_bytes(RENDEZVOUS_BYTES),
        lambda: addresses,
    )
    try:
        async with nobody.announced(lambda found: None) as interfaces:
            return [ok("mdns", f"multicast DNS sends and hears on {', '.join(interfaces)}")]
    except MdnsError as error:
        return [
            warn(
                "mdns",
                f"nodes nearby aren't found by themselves: {error}",
                "or give the other node's address with --join",
            )
        ]


# --- reachability ---------------------------------------------------------------------------------


def check_reach(
    config: Config, status: NodeStatus | None, targets: Sequence[str]
) -> Iterator[Finding]:
    """Say from where others can dial us, judged by this machine's own addresses.

    `targets`: the peers to meet.
    """
    if config.announce:
        yield ok(
            "reach",
            f"this node announces {', '.join(config.announce)} instead of its listen addresses",
        )
        return
    # A daemon that is starting has none yet.
    addresses = status.addresses if status and status.addresses else with_ipv6(config.listen)
    ips = list(dict.fromkeys(map(outward, _ips(addresses))))
    away = next((target for target in targets if _kind_of_target(target) != "loopback"), None)
    shown = ", ".join(ips[:4])
    if all(map(is_loopback, ips)):
        text = "only programs on this machine can reach this node: it listens on loopback"
        if away:
            text += (
                f"; {away} is on another machine: this node can dial it, but it can't dial this "
                "node"
            )
        yield warn(
            "reach", text, "listen on all addresses: `p2pnode run --listen /ip4/0.0.0.0/tcp/4001`"
        )
    elif "global" in map(_kind, ips):
        yield ok(
            "reach",
            f"this node announces public addresses ({shown}); peers can dial it unless a firewall "
            "blocks them",
        )
    else:
        advice = (
            "forward a port on the router and announce it, or name a relay with --via; UPnP "
            "may do it by itself"
        )
        make = warn if away and _kind_of_target(away) != "private" else ok
        yield make("reach", f"peers can dial this node only from its own network ({shown})", advice)


def _kind(ip: str) -> str:
    if is_loopback(ip):
        return "loopback"
    return "global" if ipaddress.ip_address(ip).is_global else "private"


def _kind_of_target(target: str) -> str:
    if where := where_of(target):
        return _kind(where[0])
    # A name or a relay is probably elsewhere; a wrong address isn't.
    return "global" if parse_dial_target(target) else "loopback"
