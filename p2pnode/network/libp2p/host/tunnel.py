"""Open TCP connections through an HTTP or SOCKS5 proxy, with the direct route as an alternative.

python-socks speaks SOCKS5. HTTP CONNECT uses h11 instead, because python-socks discards bytes that
arrive together with the proxy's response, and a libp2p listener sends its first line at once.
"""

import base64
import errno
import logging
import os
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from enum import StrEnum
from functools import cache
from http import HTTPStatus

import h11
import python_socks
import trio
from python_socks.async_.trio import Proxy as SocksClient

from p2pnode.errors import ConfigError
from p2pnode.network.proxy import Proxy, Route, authority, proxy_from_environment

HEAD_START_S = 1.0  # For the preferred route. The other starts earlier if that one fails.
RESPONSE_BYTES_MAX = 16 * 1024  # For the headers of a proxy's response.
SOCKS_NOT_ALLOWED = 2  # RFC 1928 §6: "connection not allowed by ruleset".


class ProxyFault(StrEnum):
    """Why a proxy opened no tunnel. The value is shown to the user."""

    UNREACHABLE = "can't be reached"
    LOGIN = "needs a valid user name and password"
    FORBIDS = "forbids the destination"
    NO_TUNNEL = "did not open a tunnel"


_HTTP_FAULTS: dict[int, ProxyFault] = {
    HTTPStatus.UNAUTHORIZED: ProxyFault.LOGIN,  # tinyproxy, for a wrong password.
    HTTPStatus.FORBIDDEN: ProxyFault.FORBIDS,
    HTTPStatus.METHOD_NOT_ALLOWED: ProxyFault.FORBIDS,
    HTTPStatus.PROXY_AUTHENTICATION_REQUIRED: ProxyFault.LOGIN,
}

DirectDial = Callable[[], Awaitable[trio.SocketStream]]

log = logging.getLogger(__name__)


class ProxyFailure(OSError):
    """The proxy did not open a tunnel. `detail` contains no text that the proxy sent."""

    def __init__(self, proxy: Proxy, fault: ProxyFault, detail: str) -> None:
        super().__init__(f"the proxy {proxy} {fault} ({detail})")
        self.fault = fault
        self.detail = detail


@dataclass(slots=True)
class _Race:
    """The state of the two routes to one destination."""

    stream: trio.SocketStream | None = None
    is_proxied: bool = False
    proxy_error: ProxyFailure | None = None
    direct_error: OSError | None = None


class ProxyDialer:
    """Dials through a proxy and directly, and keeps the connection that succeeds first.

    Args:
        proxy: The proxy.
        connect_s_max: The timeout of each route, in seconds.
    """

    def __init__(self, proxy: Proxy, connect_s_max: float) -> None:
        self.proxy = proxy
        self._connect_s_max = connect_s_max
        self._reported: set[ProxyFault] = set()

    @classmethod
    def from_environment(cls, connect_s_max: float) -> ProxyDialer | None:
        """Return a dialer if a proxy is set. An invalid variable is logged and ignored."""
        try:
            proxy = proxy_from_environment()
        except ConfigError as error:
            log.warning("%s; connecting without a proxy", error)
            return None
        return None if proxy is None else cls(proxy, connect_s_max)

    async def connect(
        self, host: str, port: int, dial_directly: DirectDial
    ) -> tuple[trio.SocketStream, bool]:
        """Return a connection to `host`, and whether it leads through the proxy.

        Raises:
            OSError: Both routes failed. This is the error of the preferred route.
        """
        is_proxy_first = self.proxy.route(host, port) is Route.PROXY_FIRST
        race = _Race()
        try:
            async with trio.open_nursery() as nursery:

                async def attempt(is_proxied: bool, failed: trio.Event) -> None:
                    try:
                        stream = await (
                            open_tunnel(self.proxy, host, port, self._connect_s_max)
                            if is_proxied
                            else self._with_timeout(dial_directly)
                        )
                    except ProxyFailure as error:
                        race.proxy_error = error
                    except OSError as error:
                        race.direct_error = error
                    else:
                        if race.stream is not None:
                            race.stream.socket.close()
                        race.stream = stream
                        race.is_proxied = is_proxied
                        nursery.cancel_scope.cancel()
                    failed.set()

                first_failed = trio.Event()
                nursery.start_soon(attempt, is_proxy_first, first_failed)
                with trio.move_on_after(HEAD_START_S):
                    await first_failed.wait()
                nursery.start_soon(attempt, not is_proxy_first, trio.Event())
        except BaseException:  # The caller's deadline may be shorter than the routes'.
            if race.stream is not None:
                race.stream.socket.close()
            raise
        finally:
            self._report(race, authority(host, port), is_proxy_first=is_proxy_first)
        if race.stream is None:
            raise self._failure(race, is_proxy_first=is_proxy_first)
        return race.stream, race.is_proxied

    async def _with_timeout(self, dial: DirectDial) -> trio.SocketStream:
        try:
            with trio.fail_after(self._connect_s_max):
                return await dial()
        except trio.TooSlowError:
            raise TimeoutError(errno.ETIMEDOUT, "no answer in time") from None
        except ValueError as error:  # The name can't be encoded.
            raise OSError(str(error)) from None

    def _failure(self, race: _Race, *, is_proxy_first: bool) -> OSError:
        assert race.direct_error is not None
        assert race.proxy_error is not None
        if not is_proxy_first:
            return race.direct_error
        detail = f"{race.proxy_error.detail}; without the proxy: {_reason(race.direct_error)}"
        return ProxyFailure(self.proxy, race.proxy_error.fault, detail)

    def _report(self, race: _Race, destination: str, *, is_proxy_first: bool) -> None:
        """Log the first use of the proxy, and the first failure of each kind that matters."""
        if race.is_proxied:
            _log_first_use(str(self.proxy))
        error = race.proxy_error
        if error and is_proxy_first and race.stream is None and error.fault not in self._reported:
            self._reported.add(error.fault)
            log.warning("can't connect to %s: %s", destination, error)


@cache  # A process has several dialers.
def _log_first_use(proxy: str) -> None:
    log.info("connecting through the proxy %s", proxy)


async def open_tunnel(proxy: Proxy, host: str, port: int, seconds: float) -> trio.SocketStream:
    """Connect to `host` through `proxy`, which resolves names. Raises `ProxyFailure`."""
    open_with_protocol = _open_http_tunnel if proxy.scheme == "http" else _open_socks_tunnel
    with trio.move_on_after(seconds):
        return await open_with_protocol(proxy, host, port)
    raise ProxyFailure(proxy, ProxyFault.NO_TUNNEL, "no answer in time")


async def _open_socks_tunnel(proxy: Proxy, host: str, port: int) -> trio.SocketStream:
    client = SocksClient(
        python_socks.ProxyType.SOCKS5,
        proxy.host,
        proxy.port,
        username=proxy.username or None,
        password=proxy.password or None,
        rdns=True,
    )
    try:
        return trio.SocketStream(await client.connect(host, port))
    except python_socks.ProxyConnectionError as error:
        raise ProxyFailure(proxy, ProxyFault.UNREACHABLE, _reason(error)) from None
    except python_socks.ProxyError as error:
        fault = ProxyFault.NO_TUNNEL
        if error.error_code == SOCKS_NOT_ALLOWED:
            fault = ProxyFault.FORBIDS
        elif "authentication" in str(error):  # python-socks has no code for this.
            fault = ProxyFault.LOGIN
        raise ProxyFailure(proxy, fault, str(error)) from None
    except OSError as error:
        raise ProxyFailure(proxy, ProxyFault.NO_TUNNEL, _reason(error)) from None
    except ValueError:  # The message could quote the credentials.
        detail = "SOCKS5 needs a host name and credentials in ASCII"
        raise ProxyFailure(proxy, ProxyFault.LOGIN, detail) from None


async def _open_http_tunnel(proxy: Proxy, host: str, port: int) -> trio.SocketStream:
    try:
        stream = await trio.open_tcp_stream(proxy.host, proxy.port)
    except (OSError, ValueError) as error:
        raise ProxyFailure(proxy, ProxyFault.UNREACHABLE, _reason(error)) from None
    try:
        status = await _request_tunnel(stream, proxy, authority(host, port))
        if not HTTPStatus.OK <= status < HTTPStatus.MULTIPLE_CHOICES:
            fault = _HTTP_FAULTS.get(status, ProxyFault.NO_TUNNEL)
            raise ProxyFailure(proxy, fault, f"HTTP status {status}")
    except BaseException:
        stream.socket.close()
        raise
    return stream


async def _request_tunnel(stream: trio.SocketStream, proxy: Proxy, destination: str) -> int:
    """Send CONNECT, and return the status of the response. Raises `ProxyFailure`."""
    headers = [("Host", destination), ("User-Agent", "p2pnode")]
    if proxy.username:
        login = os.fsencode(f"{proxy.username}:{proxy.password}")
        headers.append(("Proxy-Authorization", f"Basic {base64.b64encode(login).decode()}"))
    http = h11.Connection(h11.CLIENT, max_incomplete_event_size=RESPONSE_BYTES_MAX)
    try:
        request = h11.Request(method="CONNECT", target=destination, headers=headers)
        await stream.send_all(http.send(request) + http.send(h11.EndOfMessage()))
        while not isinstance(event := http.next_event(), h11.Response):
            if event is h11.NEED_DATA:
                # Read single bytes, because whatever follows the headers is the peer's.
                http.receive_data(bytes(await stream.receive_some(1)))
    except h11.ProtocolError, trio.BrokenResourceError:
        raise ProxyFailure(proxy, ProxyFault.NO_TUNNEL, "no valid HTTP response") from None
    return event.status_code


def _reason(error: BaseException) -> str:
    """Return the operating system's text for a failed connection."""
    cause = error.__cause__ or error
    number = getattr(cause, "errno", None) or 0
    if number > 0:  # Resolver errors are negative.
        return os.strerror(number)
    return getattr(cause, "strerror", None) or "no connection"
