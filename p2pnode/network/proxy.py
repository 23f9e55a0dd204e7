"""Read the proxy variables of the environment, and decide which destinations use the proxy.

The variables follow curl's conventions. A proxy is often set only for package downloads, so it is a
preference and not a rule: if one route fails, the other is tried. Credentials never appear in a
`repr`, a message or an exception.
"""

import os
import re
from collections.abc import Mapping
from dataclasses import dataclass, field
from enum import StrEnum
from ipaddress import IPv4Address, IPv6Address, ip_address, ip_network
from urllib.parse import unquote, urlsplit

from p2pnode.errors import ConfigError, ErrorCode

PROXY_VARIABLES = ("https_proxy", "HTTPS_PROXY", "all_proxy", "ALL_PROXY")  # The first one wins.
BYPASS_VARIABLES = ("no_proxy", "NO_PROXY")
DEFAULT_PORTS = {"http": 80, "socks5": 1080, "socks5h": 1080}  # By supported scheme.
# RFC 1918, RFC 6598 (which Tailscale uses) and RFC 4193.
PRIVATE_NETWORKS = tuple(
    map(ip_network, ("10.0.0.0/8", "172.16.0.0/12", "192.168.0.0/16", "100.64.0.0/10", "fc00::/7"))
)
# Peers choose the names that are dialed, so nothing else may enter a request to the proxy.
_HOST_NAME = re.compile(r"[a-z0-9_.-]{1,253}")


class Route(StrEnum):
    """How a destination is dialed while a proxy is set."""

    DIRECT_ONLY = "direct-only"
    DIRECT_FIRST = "direct-first"
    PROXY_FIRST = "proxy-first"


@dataclass(frozen=True, slots=True, kw_only=True)
class Proxy:
    """An HTTP or SOCKS5 proxy.

    Attributes:
        variable: The environment variable that names it.
        bypass: The entries of `NO_PROXY`, in lowercase.
    """

    variable: str
    scheme: str
    host: str
    port: int
    username: str = field(default="", repr=False)
    password: str = field(default="", repr=False)
    bypass: tuple[str, ...] = ()

    def __str__(self) -> str:
        return f"{self.scheme}://{authority(self.host, self.port)} ({self.variable})"

    def route(self, host: str, port: int) -> Route:
        """Return how to dial `host`, an IP address or a name. Names are not resolved."""
        host = host.lower().removesuffix(".")
        if any(_matches(entry, host, port) for entry in self.bypass):
            return Route.DIRECT_ONLY
        ip = _parse_ip(host)
        if ip is None:
            is_local = f".{host}".endswith((".localhost", ".local"))
            if is_local or not _HOST_NAME.fullmatch(host):
                return Route.DIRECT_ONLY
            return Route.PROXY_FIRST if "." in host else Route.DIRECT_FIRST
        if ip.is_loopback or ip.is_link_local or ip.is_unspecified or "%" in host:
            return Route.DIRECT_ONLY
        is_private = any(ip in network for network in PRIVATE_NETWORKS)
        return Route.DIRECT_FIRST if is_private else Route.PROXY_FIRST


def proxy_from_environment(environ: Mapping[str, str] = os.environ) -> Proxy | None:
    """Return the proxy that the environment names, if any.

    Raises:
        ConfigError: The variable is not the URL of a supported proxy.
    """
    variable = next((name for name in PROXY_VARIABLES if environ.get(name, "").strip()), None)
    if variable is None:
        return None
    url = environ[variable].strip()
    prefix = re.match(r"(\w+)://", url)
    scheme = prefix[1].lower() if prefix else "http"
    # `urlsplit` would take part of a password with an unescaped "/" or "#" for the host.
    credentials, _, location = url[prefix.end() if prefix else 0 :].rpartition("@")
    username, _, password = credentials.partition(":")
    try:
        parts = urlsplit(f"//{location}")
        host = parts.hostname
        port = DEFAULT_PORTS.get(scheme) if parts.port is None else parts.port
        # The host is shown, and a mistyped value may have a password in it.
        is_host = host and (_HOST_NAME.fullmatch(host) or _parse_ip(host))
        if not is_host or parts.netloc.endswith(":"):
            host = None
    except ValueError:
        host = port = None
    if scheme not in DEFAULT_PORTS or not host or not port:
        raise ConfigError(
            f"invalid {variable}: expected http://HOST:PORT or socks5://HOST:PORT, optionally with "
            "USER:PASSWORD@ before the host (https:// is not supported)",
            code=ErrorCode.INVALID_VALUE,
            subject=variable,
        )
    bypass = next((environ[name] for name in BYPASS_VARIABLES if environ.get(name)), "")
    return Proxy(
        variable=variable,
        scheme=scheme,
        host=host,
        port=port,
        username=unquote(username),
        password=unquote(password),
        bypass=tuple(bypass.lower().replace(",", " ").split()),
    )


def authority(host: str, port: int) -> str:
    """Return `host:port`, with brackets around an IPv6 address."""
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


def _parse_ip(host: str) -> IPv4Address | IPv6Address | None:
    try:
        ip = ip_address(host)
    except ValueError:
        return None
    return getattr(ip, "ipv4_mapped", None) or ip


def _matches(entry: str, host: str, port: int) -> bool:
    """Return True if an entry of `NO_PROXY` covers the destination."""
    if with_port := re.fullmatch(r"(\[.*\]|[^:]*):([0-9]{1,5})", entry):
        return int(with_port[2]) == port and _matches(with_port[1], host, port)
    if entry == "*":
        return True
    ip = _parse_ip(host)
    if ip is None:
        return f".{host}".endswith(f".{entry.lstrip('*').strip('.')}")
    try:
        return ip in ip_network(entry.strip("[]"), strict=False)
    except ValueError:
        return False
