"""Map a port on the router through UPnP, so that outside peers can dial this node.

The mapping has a one-hour lease, is renewed, and is removed on exit. A router that lacks UPnP,
refuses or hangs is reported in the status, and never delays the node's start or stop. An external
address that is not public is never announced, because it means that there is a second router.

This uses the optional miniupnpc library. Any host in the local network can pose as the router, and
miniupnpc reads responses of any length, crashing at 4 GB. So it runs in a child process with
limited memory and CPU time, which exits when its stdin closes.

py-libp2p's `UpnpManager` is not used. Its mappings never expire, so a killed node leaves them
behind. It also assumes that it got the requested port, and logs tracebacks if there is no router.
"""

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

from p2pnode.signals import ignore_job_signals
from p2pnode.status.network import UpnpState, UpnpStatus

LEASE_S = 3600  # If the node is killed, the router drops the mapping after this.
RENEW_S = 1200.0  # A third of the lease.
# After a failure. The router may have restarted, or the machine may be in another network.
RETRY_S = 600.0
SEARCH_ADDRESS = ("239.255.255.250", 1900)  # The SSDP multicast group.
DISCOVER_MS = 2000  # For routers to respond. This is miniupnpc's default.
PORTS_TRIED = 4  # Starting at the listen port, which another node may have mapped.
STOP_S_MAX = 1.0  # To remove the mapping.
# CPU time of the child process per renewal. An honest router costs a few milliseconds.
CPU_S_MAX = 2
DATA_BYTES_MAX = 64 * 1024 * 1024  # Memory of the child process. Python and miniupnpc need 10 MB.
PERMANENT_ONLY = "OnlyPermanentLeasesSupported"  # UPnP error 725.
NAME = "p2pnode"


class PortMapping:
    """Keeps one port mapped on the router.

    Args:
        port: The local TCP port.
        on_address: Called in a background thread with the external multiaddr, or with an empty
            string when the mapping is lost.
        interface: The IP address of the interface to search on.
        url: The URL of the router's description, to skip the search.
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
        """Start mapping the port in the background."""
        if find_spec("miniupnpc") is None:
            self._status = UpnpStatus(state=UpnpState.NOT_INSTALLED)
        else:
            self._thread.start()

    def stop(self) -> None:
        """Remove the mapping. This blocks for at most `STOP_S_MAX`."""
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
        """Run the child process and read its reports. Restart it if it dies."""
        while not self._stop.is_set():
            reason = "the router's response is invalid"
            try:
                with subprocess.Popen(
                    self._command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
                ) as self._process:
                    if self._stop.is_set():
                        self._end_input()
                    assert self._process.stdout is not None
                    for line in self._process.stdout:
                        self._set(*json.loads(line))
            except OSError as error:  # The process could not be started.
                reason = str(error)
            if not self._stop.is_set():
                self._set("", reason)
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
    """Talks to the router from the child process, until stdin closes."""

    def __init__(self, interface: str, url: str, port: int, discover_ms: int) -> None:
        self._stop = threading.Event()
        self._interface = interface
        self._url = url
        self._port = port
        self._discover_ms = discover_ms
        self._external_port = 0

    def run(self, renew_s: float, retry_s: float) -> None:
        """Keep the port mapped. After each attempt, print the result as a line of JSON."""
        ignore_job_signals()  # The node handles them, and then closes stdin.
        signal.signal(signal.SIGXCPU, signal.SIG_DFL)  # It enforces `CPU_S_MAX`.
        threading.Thread(target=self._end_with_input, daemon=True).start()
        router: Any = None
        address = ""
        while not self._stop.is_set():
            _limit_process()
            try:
                router = router or self._find()
                address = self._map(router)
                state = "mapped"
            except Exception as error:  # miniupnpc raises plain exceptions.
                router = None
                address = ""
                state = str(error)
            print(json.dumps([address, state]), flush=True)
            self._stop.wait(renew_s if address else retry_s)
        if router is not None and address:
            with suppress(Exception):  # The lease will expire anyway.
                router.deleteportmapping(self._external_port, "TCP")

    def _end_with_input(self) -> None:
        """Stop when stdin closes, and force an exit `STOP_S_MAX` later."""
        sys.stdin.read()
        self._stop.set()
        time.sleep(STOP_S_MAX)
        os._exit(1)  # miniupnpc may wait for the router forever.

    def _find(self) -> Any:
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
        except Exception as error:  # If no router responds, the message is "Success".
            raise LookupError(
                "no router answers" if str(error) == "Success" else str(error)
            ) from None
        router.selectigd()
        return router

    def _check_network(self) -> None:
        """Raise `LookupError` if there is no route, before miniupnpc floods stderr about it."""
        with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as trial:
            try:
                if self._interface:
                    trial.setsockopt(
                        socket.IPPROTO_IP, socket.IP_MULTICAST_IF, socket.inet_aton(self._interface)
                    )
                trial.sendto(b"", SEARCH_ADDRESS)
            except OSError as error:
                raise LookupError(f"no network is available ({error.strerror})") from None

    def _map(self, router: Any) -> str:
        """Create or renew the mapping, and return the external multiaddr."""
        external_ip = router.externalipaddress()
        if not external_ip or not ipaddress.ip_address(external_ip).is_global:
            raise LookupError(
                f"the router's external address {external_ip} isn't public, so it is behind "
                "another router"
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
    """Limit this process's memory and further CPU time. The kernel kills it beyond that."""
    used = int(time.process_time())
    hard = resource.getrlimit(resource.RLIMIT_CPU)[1]
    resource.setrlimit(resource.RLIMIT_CPU, (used + CPU_S_MAX, hard))
    with suppress(ValueError):  # macOS does not support this limit.
        resource.setrlimit(
            resource.RLIMIT_DATA, (DATA_BYTES_MAX, resource.getrlimit(resource.RLIMIT_DATA)[1])
        )


if __name__ == "__main__":
    *arguments, renew_s, retry_s = json.loads(sys.argv[1])
    RouterClient(*arguments).run(renew_s, retry_s)
