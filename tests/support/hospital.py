"""A hospital network whose only way out is a real proxy: tinyproxy (HTTP) or microsocks (SOCKS5).

The test's thread is in the ward. The proxy and the public addresses are in another namespace, and
only the proxy can resolve `PUBLIC_NAME`.
"""

import os
import shlex
import shutil
import socket
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path

import pytest

from tests.support import nat_lab
from tests.support.namespaces import shell
from tests.support.nat_lab import PUBLIC, Place
from tests.support.waiting import wait_for

GATE = "10.7.0.1"
WARD = "10.7.0.2"
PUBLIC_NAME = "relay.example.org"
PROXY_PORT = 3128
USER = "nurse"
PASSWORD = "s3cret"


@dataclass
class Hospital:
    """The ward's network, and the programs outside of it."""

    outside: Place
    _directory: Path
    _stack: ExitStack

    def start_proxy(self, scheme: str = "http", *, login: bool = False) -> str:
        """Start a proxy, and return its URL without credentials. HTTP allows only port 443."""
        if scheme == "http":
            settings = [f"Port {PROXY_PORT}", f"Listen {GATE}", "ConnectPort 443"]
            settings += [f"BasicAuth {USER} {PASSWORD}"] if login else []
            config = self._directory / "tinyproxy.conf"
            config.write_text("\n".join(settings) + "\n")
            argv = ["tinyproxy", "-d", "-c", str(config)]
        else:
            argv = ["microsocks", "-i", GATE, "-p", str(PROXY_PORT)]
            argv += ["-u", USER, "-P", PASSWORD] if login else []
        if shutil.which(argv[0]) is None:
            pytest.skip(f"{argv[0]} isn't installed")
        hosts = self._directory / "hosts"
        hosts.write_text(f"{PUBLIC} {PUBLIC_NAME}\n")
        script = f"mount --bind {shlex.quote(str(hosts))} /etc/hosts && exec {shlex.join(argv)}"
        process = subprocess.Popen(
            self.outside.inside(["unshare", "--mount", "sh", "-c", script]),
            stdout=subprocess.DEVNULL,
            stderr=subprocess.DEVNULL,
        )
        self._stack.callback(process.wait)
        self._stack.callback(process.kill)
        wait_for(_is_proxy_listening, "the proxy")
        return f"{scheme}://{GATE}:{PROXY_PORT}"

    def allow_direct_connections(self) -> None:
        assert shell(f"ip route add default via {GATE}")

    def drop_direct_connections(self) -> None:
        """Send packets to a router that doesn't exist, so that dials time out."""
        assert shell("ip neighbor add 10.7.0.9 lladdr 02:00:00:00:00:09 dev ward")
        assert shell("ip route add default via 10.7.0.9")

    @contextmanager
    def being_outside(self) -> Iterator[None]:
        """Leave the ward and its proxy variables. Transports that start here stay outside."""
        with (
            open("/proc/thread-self/ns/net") as ward,
            open(f"/proc/{self.outside.pid}/ns/net") as outside,
            pytest.MonkeyPatch.context() as patch,
        ):
            unset_proxy_variables(patch)
            os.setns(outside, os.CLONE_NEWNET)
            try:
                yield
            finally:
                os.setns(ward, os.CLONE_NEWNET)


@contextmanager
def hospital_network(directory: Path) -> Iterator[Hospital]:
    """Make this thread's network the ward. It must be a private namespace."""
    with nat_lab.lab() as lab, ExitStack() as stack:
        assert shell(f"ip link add ward type veth peer name gate netns {lab.public.pid}")
        assert shell(f"ip address add {WARD}/24 dev ward && ip link set ward up")
        lab.public.run("sh", "-c", f"ip address add {GATE}/24 dev gate && ip link set gate up")
        yield Hospital(lab.public, directory, stack)


def unset_proxy_variables(patch: pytest.MonkeyPatch) -> None:
    for name in [name for name in os.environ if name.lower().endswith("_proxy")]:
        patch.delenv(name)


def _is_proxy_listening() -> bool:
    with socket.socket() as client:
        return client.connect_ex((GATE, PROXY_PORT)) == 0
