"""HTTP server with bounds on the number of connections, the time of a request, and the host names
that it may ask for.

Owns the port, the bounds, and a thread for the server of a busy program. Must never know what is
served.
"""

from __future__ import annotations

import asyncio
import ipaddress
import logging
import socket
import threading
from collections.abc import AsyncIterator, Callable, Container, Iterator, Sequence
from contextlib import AbstractAsyncContextManager, asynccontextmanager, contextmanager
from typing import TypeVar
from urllib.parse import urlsplit

from aiohttp import web
from aiohttp.http_exceptions import HttpProcessingError

CONNECTIONS_MAX = 64  # at once; a browser opens six
# For a request to arrive and its answer to be taken; a slow client has twice as long.
REQUEST_S_MAX = 10.0
CLOSE_S_MAX = 1.0  # for the last answers when the server ends
HEADERS_MAX = 40  # of a request, 8 KiB each; a browser sends twenty

T = TypeVar("T")

log = logging.getLogger(__name__)


def _is_ours(record: logging.LogRecord) -> bool:
    """Return True if an error is this program's.

    Others aren't logged: malformed requests, a traceback each, would fill disks.
    """
    return not (record.exc_info and isinstance(record.exc_info[1], HttpProcessingError))


log.addFilter(_is_ours)


def names_this_machine(header: str, host: str) -> bool:
    """Return True if a request's `Host` header names the server at `host`.

    A page elsewhere can make any other name lead here.
    """
    name = urlsplit(f"//{header}").hostname or ""  # in lower case
    try:
        ipaddress.ip_address(name)  # DNS can lead a name elsewhere, but no address
    except ValueError:
        ours = socket.gethostname().lower()
        return name in {"localhost", host.lower(), ours, f"{ours.partition('.')[0]}.local"}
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
    """Serve `app` at the first of `ports` that is free (0: any free one), one request a connection.

    Yields the port in use.

    `takes_bodies`: requests may have a body; else nothing is read behind the headers. `lasting`:
    connections that may last longer than `REQUEST_S_MAX`. Raises the OSError of the first port when
    none is free.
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
            lambda: http() if len(http.connections) < CONNECTIONS_MAX else _Closed(), host, ports
        )
        closing = asyncio.create_task(_close_the_slow(http, lasting))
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


async def _close_the_slow(http: web.Server, lasting: Container[object]) -> None:
    """Close each connection that has lasted for `REQUEST_S_MAX`, except those in `lasting`."""
    before: set[web.RequestHandler] = set()
    while True:
        await asyncio.sleep(REQUEST_S_MAX)
        others = {one for one in http.connections if one not in lasting}
        for connection in before & others:
            connection.force_close()
        before = others


async def _close_after(request: web.Request, response: web.StreamResponse) -> None:
    """End the connection with this answer, so that its bounds are those of one request."""
    response.force_close()
    response.headers["Connection"] = "close"


class _Closed(asyncio.Protocol):
    """Protocol of a connection above `CONNECTIONS_MAX`: closes it."""

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        transport.close()


@contextmanager
def in_thread(server: AbstractAsyncContextManager[T], name: str) -> Iterator[T]:
    """Run `server` in a thread of its own in this context. Raises the errors of its start."""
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
