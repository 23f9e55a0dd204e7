"""An HTTP server with limits on the number of connections and on the duration of a request."""

import asyncio
import ipaddress
import logging
import socket
import threading
from collections.abc import AsyncIterator, Callable, Container, Iterator, Sequence
from contextlib import AbstractAsyncContextManager, asynccontextmanager, contextmanager
from urllib.parse import urlsplit

from aiohttp import web
from aiohttp.http_exceptions import HttpProcessingError

CONNECTIONS_MAX = 64  # A browser opens six.
# Time for a request and its response. Connections are checked this often, so it can double.
REQUEST_S_MAX = 10.0
CLOSE_S_MAX = 1.0  # For pending responses at shutdown.
HEADERS_MAX = 40  # Per request, up to 8 KiB each. A browser sends about 20.


log = logging.getLogger(__name__)


def _is_not_client_error(record: logging.LogRecord) -> bool:
    """Drop the tracebacks of malformed requests, with which a client could fill the disk."""
    return not (record.exc_info and isinstance(record.exc_info[1], HttpProcessingError))


log.addFilter(_is_not_client_error)


def names_this_machine(header: str, host: str) -> bool:
    """Return True if a request's `Host` header names the server at `host`.

    Any other name could be under an attacker's control (DNS rebinding).
    """
    name = urlsplit(f"//{header}").hostname or ""  # Lowercase.
    try:
        ipaddress.ip_address(name)  # An IP address cannot be rebound.
    except ValueError:
        hostname = socket.gethostname().lower()
        return name in {"localhost", host.lower(), hostname, f"{hostname.partition('.')[0]}.local"}
    return True


@asynccontextmanager
async def serving(
    app: web.Application,
    host: str,
    ports: Sequence[int],
    *,
    takes_bodies: bool,
    lasting: Container[object] = (),
) -> AsyncIterator[int]:
    """Serve `app`, with one request per connection.

    Args:
        app: The application to serve.
        host: The address to listen on.
        ports: Tried in order. 0 selects a free port.
        takes_bodies: If False, nothing after a request's headers is read.
        lasting: Connections that may stay open for longer than `REQUEST_S_MAX`.

    Yields:
        The port in use.

    Raises:
        OSError: No port is available. This is the error of the first port.
    """
    app.on_response_prepare.append(_close_after)
    runner = web.AppRunner(
        app,
        access_log=None,
        logger=log,
        shutdown_timeout=CLOSE_S_MAX,
        handler_cancellation=True,
        max_headers=HEADERS_MAX,
        lingering_time=REQUEST_S_MAX if takes_bodies else 0,
    )
    await runner.setup()
    http = runner.server
    assert http is not None, "it is set up"
    try:
        listener = await _listen(
            lambda: http() if len(http.connections) < CONNECTIONS_MAX else _RejectConnection(),
            host,
            ports,
        )
        closing = asyncio.create_task(_close_slow_connections(http, lasting))
        try:
            yield listener.sockets[0].getsockname()[1]
        finally:
            listener.close()
            closing.cancel()
            await asyncio.wait((closing,))
    finally:
        await runner.cleanup()


async def _listen(
    protocol: Callable[[], asyncio.BaseProtocol], host: str, ports: Sequence[int]
) -> asyncio.Server:
    failures = []
    for port in ports:
        try:
            return await asyncio.get_running_loop().create_server(protocol, host, port)
        except OSError as error:
            failures.append(error)
    raise failures[0]


async def _close_slow_connections(http: web.Server, lasting: Container[object]) -> None:
    """Close each connection that has lasted for `REQUEST_S_MAX`, except those in `lasting`."""
    previous: set[web.RequestHandler] = set()
    while True:
        await asyncio.sleep(REQUEST_S_MAX)
        current = {connection for connection in http.connections if connection not in lasting}
        for connection in previous & current:
            connection.force_close()
        previous = current


async def _close_after(request: web.Request, response: web.StreamResponse) -> None:
    """Disable keep-alive, so that the limits of a connection apply to a single request."""
    response.force_close()
    response.headers["Connection"] = "close"


class _RejectConnection(asyncio.Protocol):
    """Closes a connection that exceeds `CONNECTIONS_MAX`."""

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        transport.close()


@contextmanager
def in_thread[T](server: AbstractAsyncContextManager[T], name: str) -> Iterator[T]:
    """Run `server` on an event loop in a new thread. Errors from its start are propagated."""
    loop = asyncio.new_event_loop()
    thread = threading.Thread(target=loop.run_forever, name=name, daemon=True)
    thread.start()
    try:
        started = asyncio.run_coroutine_threadsafe(server.__aenter__(), loop).result()
        try:
            yield started
        finally:
            asyncio.run_coroutine_threadsafe(server.__aexit__(None, None, None), loop).result()
    finally:
        loop.call_soon_threadsafe(loop.stop)
        thread.join()
        loop.close()
