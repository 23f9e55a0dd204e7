"""`p2pnode relay`: a public meeting point for nodes behind routers, without a task or a swarm.

The relay's address must outlive the process, because members store it. So the key and the port are
kept in the data directory, and a port that is taken is an error. Nothing here may import torch.
"""

import asyncio
import logging
import os
import re
import signal
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import asdict
from ipaddress import ip_address
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from p2pnode.cli.options import AsJson, parse_directory
from p2pnode.cli.render import Screen, counted, size
from p2pnode.config.loading import ENV_PREFIX, data_directory
from p2pnode.config.rates import RATE_MIN
from p2pnode.config.units import format_size, parse_rate, parse_size
from p2pnode.errors import ConfigError, ErrorCode, with_hints
from p2pnode.node.reporting.log_handler import log_to_stderr
from p2pnode.paths import exists
from p2pnode.protocols.wire.identity import peer_text
from p2pnode.signals import ignore
from p2pnode.storage.directory import load_seed, prepare_directory, unusable_directory
from p2pnode.storage.durable import write_atomically
from p2pnode.storage.lock import Lock

if TYPE_CHECKING:
    from p2pnode.network.libp2p.services.relay_server import RelayLimits
    from p2pnode.network.libp2p.transport import Libp2pTransport

DEFAULT_PORT = 4001  # The customary port of libp2p.
DEFAULT_CIRCUITS = 16  # A congested one takes 0.7 MiB, and the relay must stay under 100 MiB.
LIMIT_MAX = 10**15  # Bytes. Clients receive a circuit's limit as a 64-bit integer.
PORT_MAX = 65_535
PORT_FILE = "relay.port"
REPORT_S = 60.0  # Minimum interval between log lines about the load.
_STOP_SIGNALS = (signal.SIGINT, signal.SIGTERM)
_HOST_NAME = re.compile(r"([a-z0-9]([a-z0-9-]*[a-z0-9])?\.)*[a-z]([a-z0-9-]*[a-z0-9])?", re.I)

log = logging.getLogger("p2pnode.relay")


def _count_option(help_text: str) -> Any:
    return typer.Option(metavar="COUNT", min=1, help=help_text)


def _size_option(help_text: str) -> Any:
    return typer.Option(metavar="SIZE", help=help_text)


def relay(
    port: Annotated[
        int | None,
        typer.Option(
            min=1,
            max=PORT_MAX,
            help="TCP port; 443 passes most firewalls. [default: the previous port, or 4001]",
        ),
    ] = None,
    announce: Annotated[
        list[str] | None,
        typer.Option(
            metavar="HOST[:PORT]",
            help="Public IP address, name or multiaddr, if no interface has it. Repeatable.",
        ),
    ] = None,
    listen: Annotated[
        list[str] | None,
        typer.Option(
            metavar="MULTIADDR", help="Listen here instead of on all addresses. Repeatable."
        ),
    ] = None,
    data_dir: Annotated[
        Path | None,
        typer.Option(
            metavar="DIR",
            parser=parse_directory,
            help="Directory for the relay's key and port. [default: p2pnode-relay under "
            "$XDG_DATA_HOME]",
        ),
    ] = None,
    max_nodes: Annotated[
        int | None, _count_option("Maximum number of nodes served. [default: 64]")
    ] = None,
    max_nodes_per_address: Annotated[
        int | None, _count_option("Maximum number of nodes per IP address. [default: 8]")
    ] = None,
    max_circuits: Annotated[
        int | None, _count_option("Maximum number of relayed connections. [default: 16]")
    ] = None,
    max_rate: Annotated[
        str | None, _size_option("Total traffic limit per second. [default: 16 MB]")
    ] = None,
    max_circuit_rate: Annotated[
        str | None, _size_option("Traffic limit per connection and second. [default: 4 MB]")
    ] = None,
    max_circuit_size: Annotated[
        str | None,
        _size_option("Bytes in one direction that end a relayed connection. [default: 4 GiB]"),
    ] = None,
    as_json: AsJson = False,
) -> None:
    """Run a relay for nodes behind routers and firewalls.

    A relay needs a public address, but no task, swarm or config file. It cannot read the traffic
    that it forwards. It prints the `--via` flag for members, which stays valid across restarts.
    """
    if listen and port is not None:
        raise ConfigError(
            "--listen includes the port",
            "leave out --port",
            code=ErrorCode.CONFLICTING_SETTINGS,
            subject="--port",
        )
    from p2pnode.network.libp2p.relay import relay_transport
    from p2pnode.network.libp2p.services.relay_server import RelayLimits

    given: dict[str, Any] = {
        "reservations_max": max_nodes,
        "reservations_per_address_max": max_nodes_per_address,
        "circuits_max": max_circuits or DEFAULT_CIRCUITS,
        "bytes_per_s": _parse_limit(max_rate, "--max-rate"),
        "circuit_bytes_per_s": _parse_limit(max_circuit_rate, "--max-circuit-rate"),
        "circuit_bytes_max": _parse_limit(max_circuit_size, "--max-circuit-size"),
    }
    limits = RelayLimits(**{key: value for key, value in given.items() if value is not None})
    log_to_stderr("info")
    directory = _relay_directory(data_dir)
    prepare_directory(directory)
    with Lock(directory), suppress(KeyboardInterrupt):
        bound = _listen_addresses(listen or (), port, directory)
        announced = [_announced_address(text, _port_of(bound[0])) for text in announce or ()]
        transport = relay_transport(load_seed(directory), bound, announced, limits)
        asyncio.run(_serve(transport, directory, limits, Screen(as_json)))
    ignore(_STOP_SIGNALS)  # Nothing is left to stop.


def _parse_limit(text: str | None, flag: str) -> int | None:
    if text is None:
        return None
    value = parse_rate(text, flag) if flag.endswith("-rate") else parse_size(text, flag)
    if not RATE_MIN <= value <= LIMIT_MAX:
        raise ConfigError(
            f"{flag} is {text}",
            f"give {format_size(RATE_MIN)} to {format_size(LIMIT_MAX)}",
            code=ErrorCode.INVALID_VALUE,
            subject=flag,
        )
    return value


def _relay_directory(given: Path | None) -> Path:
    """Return the data directory. The default differs from a node's, so that both can run."""
    directory = data_directory(given)
    is_chosen = given is not None or os.environ.get(f"{ENV_PREFIX}DATA_DIR")
    return directory if is_chosen else directory.with_name(f"{directory.name}-relay")


def _listen_addresses(listen: Sequence[str], port: int | None, directory: Path) -> list[str]:
    """Return the multiaddrs to bind, with the port of the last start where none is given."""
    from p2pnode.config.multiaddr import network_ips

    kept_port = 0
    with suppress(OSError, ValueError):
        kept_port = int((directory / PORT_FILE).read_text("ascii"))
    if listen:
        return [re.sub(r"/tcp/0$", f"/tcp/{kept_port}", text) for text in listen]
    wildcards = ["/ip4/0.0.0.0", "/ip6/::"] if network_ips(6) else ["/ip4/0.0.0.0"]
    return [f"{wildcard}/tcp/{port or kept_port or DEFAULT_PORT}" for wildcard in wildcards]


def _port_of(address: str) -> str:
    return address.partition("/tcp/")[2].partition("/")[0]


def _announced_address(text: str, listen_port: str) -> str:
    """Return the multiaddr for a value of `--announce`."""
    if text.startswith("/"):
        _, _, host, *_ = [*text.split("/"), ""]
        port = _port_of(text)
    elif match := re.fullmatch(r"(\[.*\]|[^:]*):(\d+)", text):
        host, port = match.groups()
    else:
        host, port = text, listen_port
    host = host.strip("[]")
    try:
        ip = ip_address(host)
        family = "" if ip.is_unspecified else f"ip{ip.version}"
    except ValueError:
        family = "dns" if _HOST_NAME.fullmatch(host) else ""
    if not (family and port.isdecimal() and 0 < int(port) <= PORT_MAX):
        raise ConfigError(
            f"invalid --announce value '{text}': expected the relay's public IP address or name "
            "and a fixed port, such as 203.0.113.7 or relay.example.org:443",
            code=ErrorCode.INVALID_ADDRESS,
            subject="--announce",
        )
    return text if text.startswith("/") else f"/{family}/{host}/tcp/{port}"


async def _serve(
    transport: Libp2pTransport, directory: Path, limits: RelayLimits, screen: Screen
) -> None:
    stopping = asyncio.Event()
    for number in _STOP_SIGNALS:
        asyncio.get_running_loop().add_signal_handler(number, stopping.set)
    await transport.start(lambda event: None)
    reporting = asyncio.create_task(_report_load(transport))
    try:
        _keep_port(directory, _port_of(transport.local_addresses[0]))
        _print_address(transport, directory, limits, screen)
        await stopping.wait()
    finally:
        reporting.cancel()
        await transport.stop()
    log.info("stopped")


def _keep_port(directory: Path, port: str) -> None:
    path = directory / PORT_FILE
    try:
        if not exists(path) or path.read_bytes() != port.encode():
            write_atomically(path, port.encode())
    except OSError as error:
        raise unusable_directory(directory, error) from None


def _print_address(
    transport: Libp2pTransport, directory: Path, limits: RelayLimits, screen: Screen
) -> None:
    from p2pnode.network.libp2p.services.autonat import is_public

    public = [address for address in transport.addresses if is_public(address)]
    via = (public or transport.addresses)[0]
    if public:
        log.info("relaying; firewalls must allow inbound TCP port %s", _port_of(via))
    else:
        log.warning(
            with_hints(
                "this relay has no public address, so only nodes in its own network can reach it",
                "on a cloud machine, in a container or behind a forwarded port, pass the public "
                "IP address or name with --announce",
            )
        )
    log.info("for a script that calls p2pnode.join: export P2PNODE_VIA=%s", via)
    document = {
        "via": via,
        "public": bool(public),
        "addresses": transport.addresses,
        "peer_id": peer_text(transport.peer),
        "pid": os.getpid(),
        "data_dir": str(directory),
        "limits": asdict(limits),
    }
    screen.answer(document, f"p2pnode run --via {via}")


async def _report_load(transport: Libp2pTransport) -> None:
    """Log the load whenever the number of nodes or circuits has changed."""
    reported = (0, 0)
    while True:
        await asyncio.sleep(REPORT_S)
        status = transport.nat_status()
        load = status.serves if status else None
        if load is not None and (load.reservations, load.circuits) != reported:
            reported = (load.reservations, load.circuits)
            log.info(
                "serving %s and %s; %s relayed so far",
                counted(load.reservations, "node"),
                counted(load.circuits, "circuit"),
                size(load.bytes_relayed),
            )
