"""Maps a port at the router by UPnP, so that peers outside can dial this node.

Owns the state of the mapping, and a process of its own that asks the router. The mapping lasts an
hour, is renewed, and is removed at the end. Must never keep a node from starting or stopping: a
router without UPnP, or one that refuses or hangs, is a state. Never announces an address that isn't
public: behind two routers no peer could dial it.

The library is miniupnpc, which is optional. Any machine in the local network can answer it as a
router, and it reads an answer of any length: 4 GB crash its process. So it runs in a process of its
own, with limited memory and CPU time. It ends when its standard input does. libp2p's own
`UpnpManager` isn't used: its mappings never expire, so a killed node leaves them in the router for
ever; it assumes that the external port is the one it asked for, and logs tracebacks without a
router.
"""

from __future__ import annotations

import ipaddress
import json
import os
import resource
import signal
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from importlib.util import find_spec
from typing import Any

from p2pnode.network.status import UpnpState, UpnpStatus

LEASE_S = 3600  # the router removes the mapping itself when we are killed
RENEW_S = 1200.0  # a third of the lease
# After a failure: the router may have restarted, the laptop may be in another network.
RETRY_S = 600.0
SEARCH_ADDRESS = ("239.255.255.250", 1900)  # where routers listen for questions (SSDP)
DISCOVER_MS = 2000  # for routers to answer (miniupnpc's default)
PORTS_TRIED = 4  # from our own port upwards: another node behind the same router may have it
STOP_S_MAX = 1.0  # for removing the mapping
# Of the process that asks the router, from one renewal to the next: an honest router costs a few
# milliseconds.
CPU_S_MAX = 2
DATA_BYTES_MAX = 64 * 1024 * 1024  # of its memory: Python and miniupnpc have 10 MB
PERMANENT_ONLY = "OnlyPermanentLeasesSupported"  # UPnP error 725: some routers know no leases
NAME = "p2pnode"


class PortMapping:
    """Keeps one port of ours mapped at the router.

    `on_address` is called in a thread with the external address (/ip4/…/tcp/…), and with '' when
    the mapping is lost. `interface`: the IP of the interface to search on; `url`: the router's
    description, if known.
    """

    def __init__(
        self, port: int, on_address: Callable[[str], None], *, interface: str = "", url: str = ""
    ) -> None:
        self._status = UpnpStatus(state=UpnpState.ASKING)
        self.address = ""
        self._on_address = on_address
        arguments = json.dumps([interface, url, port, DISCOVER_MS, RENEW_S, RETRY_S])
        self._command = (sys.executable, "-P", "-m", __name__, arguments)
        self._process: subprocess.Popen[str] | None = None
        self._stop = threading.Event()
        self._thread = threading.Thread(target=self._run, name="upnp", daemon=True)

    def start(self) -> None:
        """Start the thread, and return at once."""
        if find_spec("miniupnpc") is None:
            self._status = UpnpStatus(state=UpnpState.NOT_INSTALLED)
        else:
            self._thread.start()

    def stop(self) -> None:
        """Remove the mapping. Blocks for `STOP_S_MAX` at most."""
        self._stop.set()
        self._end_input()
        if self._thread.is_alive():
            self._thread.join(STOP_S_MAX)

    def status(self) -> UpnpStatus:
        """Return the outcome of the last request to the router."""
        return self._status

    def _end_input(self) -> None:
        if self._process is not None and self._process.stdin is not None:
            self._process.stdin.close()

    def _run(self) -> None:
        """Run the process that asks the router, again when it dies, and take over the address and
        state that it prints.
        """
        while not self._stop.is_set():
            why = "what answers as the router makes no sense"
            try:
                with subprocess.Popen(
                    self._command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
                ) as self._process:
                    if self._stop.is_set():
                        self._end_input()
                    assert self._process.stdout is not None
                    for line in self._process.stdout:
                        self._set(*json.loads(line))
            except OSError as error:  # there is no room for another process
                why = str(error)
            if not self._stop.is_set():
                self._set("", why)
                self._stop.wait(RETRY_S)

    def _set(self, address: str, error: str) -> None:
        if address:
            self._status = UpnpStatus(state=UpnpState.MAPPED, address=address)
        else:
            self._status = UpnpStatus(state=UpnpState.FAILED, error=error)
        if address != self.address:
            self.address = address
            self._on_address(address)


class RouterClient:
    """Asks the router, in a process of its own, until standard input ends.

    Arguments: see `PortMapping` and `DISCOVER_MS`.
    """

    def __init__(self, interface: str, url: str, port: int, discover_ms: int) -> None:
        self._stop = threading.Event()
        self._interface = interface
        self._url = url
        self._port = port
        self._discover_ms = discover_ms
        self._external_port = 0

    def run(self, renew_s: float, retry_s: float) -> None:
        """Keep the port mapped, and print the address ('' for none) and the state as a line of
        JSON, each time.
        """
        # Ctrl-C is the node's, which then ends our input.
        signal.signal(signal.SIGINT, signal.SIG_IGN)
        threading.Thread(target=self._end_with_input, daemon=True).start()
        router: Any = None
        address = ""
        while not self._stop.is_set():
            _limit_process()
            try:
                router = router or self._find()
                address = self._map(router)
                state = "mapped"
            except Exception as error:  # miniupnpc raises nothing else
                router = None
                address = ""
                state = str(error)
            print(json.dumps([address, state]), flush=True)
            self._stop.wait(renew_s if address else retry_s)
        if router is not None and address:
            with suppress(Exception):  # as above; the router forgets the mapping by itself
                router.deleteportmapping(self._external_port, "TCP")

    def _end_with_input(self) -> None:
        """Stop asking when standard input ends, and end the process `STOP_S_MAX` later."""
        sys.stdin.read()
        self._stop.set()
        time.sleep(STOP_S_MAX)
        os._exit(1)  # miniupnpc may wait for the router for ever

    def _find(self) -> Any:
        """Find the router. Raises Exception."""
        import miniupnpc

        if not self._url:
            self._check_network()
        options = {"multicastif": self._interface} if self._interface else {}
        router = miniupnpc.UPnP(discoverdelay=self._discover_ms, **options)
        if self._url:
            router.selectigd(self._url)
            return router
        try:
            router.discover()
        except Exception as error:  # where no router answers, it raises "Success"
            raise LookupError(
                "no router answers" if str(error) == "Success" else str(error)
            ) from None
        router.selectigd()
        return router

    def _check_network(self) -> None:
        """Raise LookupError without a route: miniupnpc would write that to stderr by itself, line
        after line.
        """
        with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as trial:
            try:
                if self._interface:
                    trial.setsockopt(
                        socket.IPPROTO_IP, socket.IP_MULTICAST_IF, socket.inet_aton(self._interface)
                    )
                trial.sendto(b"", SEARCH_ADDRESS)
            except OSError as error:
                raise LookupError(f"no network to ask in ({error.strerror})") from None

    def _map(self, router: Any) -> str:
        """Map a port, or renew the mapping; return the external address. Raises Exception."""
        external_ip = router.externalipaddress()
        if not external_ip or not ipaddress.ip_address(external_ip).is_global:
            raise LookupError(
                f"the router's own outer address {external_ip} isn't public: there is another "
                "router behind it"
            )
        ports = (
            [self._external_port]
            if self._external_port
            else range(self._port, min(self._port + PORTS_TRIED, 65_536))
        )
        for port in ports:
            try:
                self._add(router, port)
            except Exception as error:
                if "Conflict" not in str(error) or port == ports[-1]:
                    self._external_port = 0
                    raise
            else:
                self._external_port = port
                break
        return f"/ip4/{external_ip}/tcp/{self._external_port}"

    def _add(self, router: Any, port: int) -> None:
        try:
            router.addportmapping(port, "TCP", router.lanaddr, self._port, NAME, "", LEASE_S)
        except Exception as error:
            if PERMANENT_ONLY not in str(error):
                raise
            router.addportmapping(port, "TCP", router.lanaddr, self._port, NAME, "", 0)


def _limit_process() -> None:
    """Limit the memory of this process, and its CPU time from now on.

    Beyond them the system ends it.
    """
    used = int(time.process_time())
    hard = resource.getrlimit(resource.RLIMIT_CPU)[1]
    resource.setrlimit(resource.RLIMIT_CPU, (used + CPU_S_MAX, hard))
    with suppress(ValueError):  # macOS takes no such limit
        resource.setrlimit(
            resource.RLIMIT_DATA, (DATA_BYTES_MAX, resource.getrlimit(resource.RLIMIT_DATA)[1])
        )


if __name__ == "__main__":
    *arguments, renew_s, retry_s = json.loads(sys.argv[1])
    RouterClient(*arguments).run(renew_s, retry_s)
