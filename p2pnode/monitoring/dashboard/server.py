"""Serve the dashboard: its static files, a stream of frames, and the user's actions.

A *frame* here is a JSON snapshot of the nodes' status, not a message between peers.

No request can slow a node down. The server runs in its own process and polls the nodes once a
second, however many clients there are, and less often while there are none. A slow client misses
frames, and a client that stops reading is disconnected.

The stream consists of server-sent events (WHATWG HTML, section 9.2). The page reads it with
`fetch`, because `EventSource` cannot send a token.
"""

import asyncio
import json
import logging
import re
import secrets
import time
from contextlib import suppress
from importlib import resources
from typing import Any, Protocol, Self

from aiohttp import web
from aiohttp.typedefs import Handler

from p2pnode.config.multiaddr import outward
from p2pnode.errors import ConfigError, ErrorCode
from p2pnode.monitoring.dashboard.address import DEFAULT_PORT, DashboardAddress
from p2pnode.monitoring.dashboard.buffer import JsonObject, StreamBuffer
from p2pnode.monitoring.dashboard.security import HEADERS, check_request
from p2pnode.monitoring.web import REQUEST_S_MAX, serving

log = logging.getLogger(__name__)

REFRESH_INTERVAL_S = 1.0
IDLE_REFRESH_INTERVAL_S = 10.0  # Without clients, polls only collect the curves of remote members.
MAX_CLIENTS = 16
WRITE_TIMEOUT_S = 30.0  # A client that takes longer to read one event is disconnected.
KEEPALIVE_INTERVAL_S = 15.0
MAX_REQUEST_BYTES = 4096
ACTIONS = ("pause", "resume", "invite")

_CONTENT_TYPES = {
    "html": "text/html",
    "css": "text/css",
    "js": "text/javascript",
    "svg": "image/svg+xml",
}
# aiohttp's own negotiation overlooks "gzip;q=0".
_ACCEPTS_GZIP = re.compile(r"\bgzip\b(?!\s*;\s*q=0(?![.\d]*[1-9]))", re.IGNORECASE)


class FrameSource(Protocol):
    """What the dashboard shows: running nodes, or a simulation."""

    buffer: StreamBuffer

    async def refresh(self) -> None:
        """Update `buffer`. Called periodically, even while no client is connected."""

    async def handle_action(self, request: JsonObject) -> dict[str, Any]:
        """Carry out a request whose `do` is in `ACTIONS`, for the peer id `node` if given.

        Raises:
            ConfigError: The action is not possible.
        """


def static_files() -> dict[str, tuple[str, bytes]]:
    """Return the content type and content of each of the page's files, keyed by URL path."""
    files = {}
    for file in resources.files("p2pnode.monitoring.dashboard").joinpath("page").iterdir():
        if content_type := _CONTENT_TYPES.get(file.name.rpartition(".")[2]):
            files[f"/{file.name}"] = content_type, file.read_bytes()
    files["/"] = files["/index.html"]
    return files


class DashboardServer:
    """An async context manager that serves the dashboard.

    Args:
        source: Provides the frames and carries out actions.
        address: Where to listen. Entering the context raises `ConfigError` if that fails.
        token: The secret that authorizes clients. By default a random token is used.

    Attributes:
        url: The address to open in a browser, including the token.
    """

    def __init__(self, source: FrameSource, address: DashboardAddress, token: str = "") -> None:
        self.url = ""
        self._source = source
        self._address = address
        self._token = token or secrets.token_urlsafe(16)
        self._files = static_files()
        self._clients: set[web.RequestHandler] = set()
        self._refreshed = asyncio.Event()  # Set and replaced after each refresh.
        self._client_connected = asyncio.Event()
        self._closed = False

        app = web.Application(middlewares=[self._authorize], client_max_size=MAX_REQUEST_BYTES)
        app.router.add_get("/stream", self._serve_stream)
        app.router.add_post("/do", self._serve_action)
        app.router.add_get("/{name:.*}", self._serve_file)
        ports = (DEFAULT_PORT, 0) if address.port is None else (address.port,)
        self._server = serving(app, address.host, ports, takes_bodies=True, lasting=self._clients)

    async def __aenter__(self) -> Self:
        try:
            port = await self._server.__aenter__()
        except OSError as error:
            address = f"{self._address.host}:{self._address.port or DEFAULT_PORT}"
            raise ConfigError(
                f"the dashboard can't listen on {address} ({error.strerror or error})",
                "choose another address",
                code=ErrorCode.CANNOT_LISTEN,
                subject="dashboard",
            ) from None
        host = outward(self._address.host)
        if ":" in host:
            host = f"[{host}]"
        self.url = f"http://{host}:{port}/#{self._token}"
        self._refresh_task = asyncio.create_task(self._refresh_periodically())
        return self

    async def __aexit__(self, *error: object) -> None:
        self._refresh_task.cancel()
        await asyncio.wait((self._refresh_task,))
        if self._clients:  # A daemon's dashboard ends with it, and pages must learn how it ended.
            await self._refresh()
        self._closed = True
        self._refreshed.set()  # Lets the streams end cleanly.
        await self._server.__aexit__(None, None, None)

    @web.middleware
    async def _authorize(self, request: web.Request, handler: Handler) -> web.StreamResponse:
        """Refuse unauthorized requests, and add the security headers to every response."""
        refusal = check_request(request.path, request.headers, self._address.host, self._token)
        try:
            response = _error(403, refusal) if refusal else await handler(request)
        except web.HTTPException as error:
            response = _error(error.status, error.reason)
        if not response.prepared:
            response.headers.update(HEADERS)
        return response

    async def _serve_file(self, request: web.Request) -> web.StreamResponse:
        if request.path not in self._files:
            return _error(404, "there is only one page here: /")
        content_type, content = self._files[request.path]
        response = web.Response(body=content, content_type=content_type, charset="utf-8")
        if _ACCEPTS_GZIP.search(request.headers.get("Accept-Encoding", "")):
            response.enable_compression(web.ContentCoding.gzip)
        return response

    async def _serve_action(self, request: web.Request) -> web.StreamResponse:
        try:
            action = json.loads(await request.text())
        except ValueError, RecursionError:
            action = None
        if not isinstance(action, dict) or action.get("do") not in ACTIONS:
            return _error(400, "invalid action: expected pause, resume or invite")
        try:
            async with asyncio.timeout(REQUEST_S_MAX):
                return web.json_response(await self._source.handle_action(action))
        except ConfigError as error:
            return _error(409, str(error))
        except TimeoutError:
            return _error(504, "the node does not respond; try again")

    async def _serve_stream(self, request: web.Request) -> web.StreamResponse:
        if len(self._clients) >= MAX_CLIENTS:
            return _error(503, f"{MAX_CLIENTS} pages are already open; close one")
        self._clients.add(request.protocol)
        self._client_connected.set()
        response = web.StreamResponse(headers={**HEADERS, "Content-Type": "text/event-stream"})
        try:
            await response.prepare(request)
            with suppress(TimeoutError, ConnectionError):
                await self._send_events(response)
        finally:
            self._clients.discard(request.protocol)
        return response

    async def _send_events(self, response: web.StreamResponse) -> None:
        cursor = 0
        sent_at = time.monotonic()
        while True:
            is_last = self._closed
            refreshed = self._refreshed
            cursor, text = self._source.buffer.read_since(cursor)
            if text or time.monotonic() - sent_at >= KEEPALIVE_INTERVAL_S:
                sent_at = time.monotonic()
                async with asyncio.timeout(WRITE_TIMEOUT_S):
                    await response.write(f"data: {text}\n\n".encode() if text else b":\n\n")
            if is_last:
                return
            await refreshed.wait()

    async def _refresh(self) -> None:
        try:
            await self._source.refresh()
        except Exception:  # Clients keep the previous frame until a refresh succeeds.
            log.exception("the dashboard can't be refreshed")

    async def _refresh_periodically(self) -> None:
        while True:
            await self._refresh()
            self._refreshed.set()
            self._refreshed = asyncio.Event()
            await asyncio.sleep(REFRESH_INTERVAL_S)
            if not self._clients:
                self._client_connected.clear()
                with suppress(TimeoutError):
                    async with asyncio.timeout(IDLE_REFRESH_INTERVAL_S):
                        await self._client_connected.wait()


def _error(status: int, message: str) -> web.Response:
    return web.json_response({"error": message}, status=status)
