"""Checks of this machine: folder and keys, disk, open files, clock.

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
import time
from collections.abc import Iterator, Sequence
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

from p2pnode.access.keyring import RENDEZVOUS_BYTES
from p2pnode.config.config import Config, command
from p2pnode.config.multiaddr import endpoint, outward, packed, with_ipv6
from p2pnode.doctor.finding import Finding, fail, ok, unknown, warn
from p2pnode.protocols.wire.identity import KEY_BYTES, PeerId
from p2pnode.storage.durable import FILE_MODE
from p2pnode.storage.folder import FOLDER_MODE, KEY_FILE, LOOPS, NO_MODES, seed_in
from p2pnode.transport.dial_trace import parse_dial_target
from p2pnode.transport.interface import CIRCUIT, TransportLimits, explain_bind_error, files_needed

DISK_BYTES_FAIL = 64 << 20  # with less room, the state or a model of some size can't be written
DISK_BYTES_WARN = 1 << 30  # peers' models wait here, four times the largest one at most
RELEASED = 1_767_225_600.0  # 2026-01-01, the year in which this program was written: an earlier clock is wrong
LOOPS_MAX = 5  # folders of training loops that are named
FUTURE_S = 3600.0  # a file of ours with a later time shows that the clock was set back

_OTHERS = stat.S_IRWXG | stat.S_IRWXO
_SECRETS = (KEY_FILE, "swarm.key")  # proves our identity; admits others


def check_folder(folder: Path) -> Iterator[Finding]:
    """Check that the data folder exists, is ours, and is closed to others; the same for its keys."""
    try:
        found = folder.stat()
    except FileNotFoundError:
        yield ok("folder", f"{folder} is not there yet; {command('run', folder)} makes it", str(folder))
        return
    except OSError as error:
        yield fail("folder", f"{folder} can't be read ({error.strerror})", "choose another with --data-dir", str(folder))
        return
    if not stat.S_ISDIR(found.st_mode):
        yield fail("folder", f"{folder} is no folder", "choose another with --data-dir", str(folder))
    elif os.geteuid() not in (0, found.st_uid):  # root may examine the folder of a service
        yield fail("folder", f"{folder} belongs to another user", f"run as that user, or `chown -R $USER {folder}`", str(folder))
    elif found.st_mode & _OTHERS:
        text = f"other users can {_rights(found.st_mode)} the data folder {folder}"
        yield fail("folder", text, f"run `chmod {FOLDER_MODE:o} {folder}` or choose another --data-dir ({NO_MODES})", str(folder))
    elif os.statvfs(folder).f_flag & os.ST_RDONLY:
        text = f"the disk of {folder} can only be read"
        yield fail("folder", text, "mount it for writing, or choose another --data-dir", str(folder))
    elif not os.access(folder, os.W_OK | os.X_OK):
        yield fail("folder", f"{folder} can't be written", f"run `chmod {FOLDER_MODE:o} {folder}`", str(folder))
    else:
        yield ok("folder", f"the data folder {folder} is closed to others", str(folder))
    for loop in sorted(folder.glob(f"{LOOPS}/*/{KEY_FILE}"))[:LOOPS_MAX]:
        yield unknown("loop", f"a training loop has a node of its own in {loop.parent}", command("doctor", loop.parent))
    for name in _SECRETS:
        yield from _check_secret(folder / name)


def _rights(mode: int) -> str:
    writes, reads = mode & (stat.S_IWGRP | stat.S_IWOTH), mode & (stat.S_IRGRP | stat.S_IROTH)
    return "read and write" if writes and reads else "write in" if writes else "read" if reads else "enter"


def _check_secret(path: Path) -> Iterator[Finding]:
    try:
        found = path.stat()
    except FileNotFoundError:
        if path.name == KEY_FILE:
            yield ok("key", f"this node has no key yet; {command('run', path.parent)} draws one", str(path))
        return
    except OSError as error:
        yield fail("key", f"{path} can't be read ({error.strerror})", "give it back to the user who runs the node", str(path))
        return
    if found.st_mode & _OTHERS:
        text = f"other users can {_rights(found.st_mode)} the secret {path}"
        yield fail(
            "key", text, f"run `chmod {FILE_MODE:o} {path}`; a user who has read it can run a node with this identity", str(path)
        )
    elif not os.access(path, os.R_OK):
        yield fail("key", f"{path} can't be read by this user", f"run `chmod {FILE_MODE:o} {path}` as its owner", str(path))
    elif path.name == KEY_FILE and (why := _damage(path)):
        yield fail("key", f"{path} {why}", "restore it from a copy, or remove it to get a new identity", str(path))
    else:
        yield ok("key", f"{path.name} is closed to others", str(path))


def _damage(path: Path) -> str | None:
    """Return what is wrong with a key file that can be read, None when nothing is."""
    try:
        seed_in(path.read_bytes())
    except ValueError as error:
        return str(error)
    return None


def check_disk(folder: Path) -> Iterator[Finding]:
    """Check that there is room for a model and the state."""
    there = next((one for one in (folder, *folder.parents) if one.exists()), None)
    try:
        free = shutil.disk_usage(there or "/").free
    except OSError as error:
        yield unknown("disk", f"the system doesn't tell how much room {folder} has ({error.strerror})")
        return
    text = f"{free / 1e9:.1f} GB are free for {folder}"
    if free < DISK_BYTES_FAIL:
        text = f"only {free / 1e6:.0f} MB are free for {folder}"
        yield fail("disk", text, "make room, or choose another --data-dir", str(folder))
    elif free < DISK_BYTES_WARN:
        yield warn("disk", f"only {text}", "make room: models of peers wait here until they are merged", str(folder))
    else:
        yield ok("disk", text, str(folder))


def check_descriptors(pid: int | None, limits: TransportLimits) -> Iterator[Finding]:
    """Check that our limit on connections fits under the limit on open files, of process `pid` or else of this one."""
    need = files_needed(limits)
    have = _descriptors_of(pid)
    if have is None:
        yield unknown("descriptors", f"the system doesn't tell how many files process {pid} may open; it needs {need}")
    elif have < need:
        text = f"the limit on open files is {have}, and {limits.connections_max} connections need {need}"
        yield fail(
            "descriptors", text, f"set LimitNOFILE={4 * need} in its service, or run `ulimit -Hn {4 * need}` as root before"
        )
    else:
        yield ok("descriptors", f"the limit on open files is {have}; {need} are needed at most")


def _descriptors_of(pid: int | None) -> int | None:
    """Return the most files that process `pid` may open, or a daemon started here; None when the system doesn't tell."""
    if pid is None:
        limit = resource.getrlimit(resource.RLIMIT_NOFILE)[1]  # a daemon raises its own limit up to the hard one
    elif sys.platform == "linux":
        try:
            limit = resource.prlimit(pid, resource.RLIMIT_NOFILE)[0]
        except OSError:  # the process has ended
            return None
    else:
        return None
    return sys.maxsize if limit == resource.RLIM_INFINITY else limit


def check_clock(folder: Path, now: float | None = None) -> Iterator[Finding]:
    """Check the clock: it must not be before this program's first year, nor before our own files."""
    now = time.time() if now is None else now
    says = datetime.fromtimestamp(now, UTC).strftime("%Y-%m-%d %H:%M UTC")
    advice = "set it, or turn on time synchronisation (`timedatectl set-ntp true`); invitations expire by the clock"
    if now < RELEASED:
        yield fail("clock", f"the clock of this machine says {says}, which is in the past", advice)
        return
    try:
        newest = max((one.stat().st_mtime for one in folder.iterdir()), default=0.0)
    except OSError:
        newest = 0.0
    if newest > now + FUTURE_S:
        yield warn("clock", f"the clock says {says}, but files of this node are from later: it was set back", advice)
    else:
        yield ok("clock", f"the clock says {says}")


# --- listening ---------------------------------------------------------------------------------------------------------
# Checks the listen addresses, and from where others can reach us.
#
# Owns those checks. Binds each address for a moment, as the daemon would, and releases it; if a daemon runs, it connects to the
# daemon instead. Only a running daemon knows how others see us (NAT, relay, UPnP): `running.py` reports that.


CONNECT_S_MAX = 3.0  # to an address of this machine: microseconds when it works
_HEADER = b"\x13/multistream/1.0.0\n"

Where = tuple[str, int]  # IP address and port


def where_of(address: str) -> Where | None:
    """Return IP address and port of a multiaddr for TCP; None for a relayed address."""
    try:
        return None if CIRCUIT in address else endpoint(packed(address.partition("/p2p/")[0]))
    except ValueError:
        return None


async def check_listen(config: Config, status: dict[str, Any] | None) -> list[Finding]:
    """Check each listen address: that it can be bound, or that our daemon answers there."""
    if status is not None:
        told = [address for address in status.get("addresses", ()) if where_of(address)]
        ours = [address for address in told if _is_ours(address)]
        if told and not ours:
            return [unknown("listen", f"the daemon announces {told[0]}, which is no address of this machine", about=told[0])]
        return [await _answers(address) for address in ours]
    return [await _bindable(address) for address in config.listen]


def _is_ours(address: str) -> bool:
    """Tell whether this machine has the IP address. Announced addresses may belong to a router or a relay."""
    where = where_of(address)
    try:
        with socket.socket(socket.AF_INET6 if where and ":" in where[0] else socket.AF_INET, socket.SOCK_DGRAM) as one:
            one.bind((where[0] if where else "", 0))
    except (OSError, UnicodeError):
        return False
    return True


def is_own_network_address(address: str) -> bool:
    """Tell whether a multiaddr has an IP address of this machine other than loopback."""
    return (where := where_of(address)) is not None and _kind(where[0]) != "loopback" and _is_ours(address)


async def _answers(address: str) -> Finding:
    where = where_of(address)
    assert where is not None
    try:
        async with asyncio.timeout(CONNECT_S_MAX):
            _, writer = await asyncio.open_connection(*where)
            writer.close()
    except (OSError, TimeoutError) as error:
        why = getattr(error, "strerror", None) or "no answer"
        text = f"our daemon should listen on {address}, but a connection from this machine fails ({why})"
        return fail("listen", text, "look at its log, and for a firewall rule on this machine", address)
    return ok("listen", f"our daemon listens on {address}", address)


async def _bindable(address: str) -> Finding:
    where = where_of(address)
    if where is None:
        return fail("listen", f"{address} can't be listened on", "use /ip4/0.0.0.0/tcp/4001, or another IP and TCP port", address)
    family = socket.AF_INET6 if ":" in where[0] else socket.AF_INET
    try:
        with socket.socket(family, socket.SOCK_STREAM) as one:
            one.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)  # as the daemon does
            if family == socket.AF_INET6:
                one.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 1)
            one.bind(where)
            one.listen()
    except OSError as error:
        text, advice = explain_bind_error(address, error)
        if error.errno == errno.EADDRINUSE:
            text = f"port {where[1]} of {address} is taken by {await _who_has(where)}"
        return fail("listen", text, advice, address)
    except (OverflowError, UnicodeError) as error:
        return fail("listen", f"{address} can't be listened on ({error})", "use an IP address and a port", address)
    port = "a free port" if where[1] == 0 else f"port {where[1]}"
    return ok("listen", f"{address} can be listened on, {port}", address)


async def _who_has(where: Where) -> str:
    """Return the kind of program that answers on a port of this machine."""
    host = {"0.0.0.0": "127.0.0.1", "::": "::1"}.get(where[0], where[0])  # noqa: S104 - compared, not bound
    with contextlib.suppress(OSError, TimeoutError, asyncio.IncompleteReadError):
        async with asyncio.timeout(CONNECT_S_MAX):
            reader, writer = await asyncio.open_connection(host, where[1])
            with contextlib.closing(writer):
                writer.write(_HEADER)
                if await reader.readexactly(len(_HEADER)) == _HEADER:
                    return "another libp2p program, perhaps a second p2pnode"
    return "another program"


# --- the local network ------------------------------------------------------------------------------------------------


async def check_mdns(config: Config, status: dict[str, Any] | None = None) -> list[Finding]:
    """Check that this machine hears its own multicast DNS. It can't tell whether a switch or an access point passes it on.

    A running daemon, whose `status` is given, reports its own session among its other discovery sources.
    """
    if status is not None:
        return []
    if not config.mdns:
        return [ok("mdns", "discovery in the local network is switched off (mdns = false)")]
    from p2pnode.discovery.mdns import Mdns, MdnsError

    ips = [outward(where[0]) for address in with_ipv6(config.listen) if (where := where_of(address))]
    addresses = [f"/ip{ipaddress.ip_address(ip).version}/{ip}/tcp/0" for ip in ips if _kind(ip) != "loopback"]
    if not addresses:
        text = "this node has no address in a local network, so nodes nearby aren't found by themselves"
        return [warn("mdns", text, "connect to a network and listen there, or give the other node's address with --join")]
    nobody = Mdns(PeerId(secrets.token_bytes(KEY_BYTES)), secrets.token_bytes(RENDEZVOUS_BYTES), lambda: addresses)
    try:
        async with nobody.announced(lambda found: None) as interfaces:
            return [ok("mdns", f"multicast DNS sends and hears on {', '.join(interfaces)}")]
    except MdnsError as error:
        return [warn("mdns", f"nodes nearby aren't found by themselves: {error}", "or give the other node's address with --join")]


# --- reachability -----------------------------------------------------------------------------------------------------


def check_reach(config: Config, status: dict[str, Any] | None, targets: Sequence[str]) -> Iterator[Finding]:
    """Say from where others can dial us, judged by this machine's own addresses. `targets`: the peers to meet."""
    if config.announce:
        yield ok("reach", f"this node announces {', '.join(config.announce)} instead of its listen addresses")
        return
    addresses = list((status or {}).get("addresses") or with_ipv6(config.listen))  # a daemon that is starting has none yet
    ips = list(dict.fromkeys(outward(where[0]) for address in addresses if (where := where_of(address))))
    away = next((target for target in targets if _kind_of_target(target) != "loopback"), None)
    kinds = {_kind(ip) for ip in ips}
    shown = ", ".join(ips[:4])
    if kinds <= {"loopback"}:
        text = "only programs on this machine can reach this node: it listens on loopback"
        if away:
            text += f"; {away} is on another machine: this node can dial it, but it can't dial this node"
        yield warn("reach", text, "listen on all addresses: `p2pnode run --listen /ip4/0.0.0.0/tcp/4001`")
    elif "global" in kinds:
        yield ok("reach", f"this node announces public addresses ({shown}); peers can dial it unless a firewall blocks them")
    else:
        advice = "forward a port on the router and announce it, or name a helper node with --via; UPnP may do it by itself"
        make = warn if away and _kind_of_target(away) != "private" else lambda i, t, n: ok(i, t, next=n)
        yield make("reach", f"peers can dial this node only from its own network ({shown})", advice)


def _kind(ip: str) -> str:
    one = ipaddress.ip_address(ip.partition("%")[0])
    if one.is_loopback:
        return "loopback"
    return "global" if one.is_global else "private"


def _kind_of_target(target: str) -> str:
    where = where_of(target)
    if where is None:
        return (
            "global" if parse_dial_target(target) else "loopback"
        )  # a name or a relay is probably elsewhere; an invalid address isn't
    return _kind(where[0])
