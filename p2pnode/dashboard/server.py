"""Serves the page: its files, the stream of news, and a person's requests to nodes.

Owns the readers and their bounds; `p2pnode/web.py` has those of connections. No request can slow a node down: the page runs in a
process of its own, and asks the nodes about once a second, whatever the number of readers, and only while there are any. A slow
reader misses pictures, and is disconnected when it reads nothing at all.

The news are server-sent events (WHATWG HTML, 9.2), read by `fetch`, because `EventSource` can't carry a token.
"""

from __future__ import annotations

import asyncio
import hmac
import json
import logging
import re
import secrets
import time
from collections.abc import Awaitable, Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from importlib import resources
from typing import Any, Protocol, Self
from urllib.parse import urlsplit

from aiohttp import web

from p2pnode.config.multiaddr import outward
from p2pnode.dashboard.feed import Feed
from p2pnode.errors import ConfigError
from p2pnode.web import REQUEST_S_MAX, BoundedServer, in_thread, is_loopback, names_this_machine

log = logging.getLogger(__name__)

LOOK_S = 1.0  # between two looks at the nodes: as fast as a person reads
READERS_MAX = 16  # pages at once
READER_S_MAX = 30.0  # for a page to read one piece of news; then it counts as gone
QUIET_S = 15.0  # without news, after which a page gets a sign of life
REQUEST_BYTES_MAX = 4096
TYPES = {"html": "text/html", "css": "text/css", "js": "text/javascript", "svg": "image/svg+xml"}

Handler = Callable[[web.Request], Awaitable[web.StreamResponse]]


class Source(Protocol):
    """Source of the page's pictures: running nodes, or a simulation."""

    feed: Feed

    async def look(self) -> None:
        """Bring the feed up to date. Called every `LOOK_S` while the page has readers."""

    async def act(self, request: dict[str, Any]) -> dict[str, Any]:
        """Carry out a request: `do` is pause, resume or invite, `node` a peer id. Raises ConfigError when that is impossible."""


def files() -> dict[str, tuple[str, bytes]]:
    """Return the page's files: type and content by path."""
    folder = resources.files("p2pnode.dashboard").joinpath("page")
    listed = {one.name: one.read_bytes() for one in folder.iterdir() if one.name.rpartition(".")[2] in TYPES}
    found = {f"/{name}": (TYPES[name.rpartition(".")[2]], data) for name, data in listed.items()}
    return {**found, "/": found["/index.html"]}


# --- guard ----------------------------------------------------------------------------------------------------------------
# Decides which requests may read the page or act by it, and what a browser may do with the page.
#
# Owns the address that the page is served at, the token in it, and the headers of each answer. On loopback every local user may
# look; elsewhere the token is needed. To act (pause, resume, invite) always takes the token. It stands behind a `#` in the
# address, so browsers send it to no other site, and a foreign page can't know it.
#
# A foreign page can make a browser send requests to this page, under the foreign page's own name (cross-site requests) or under a
# name that it has pointed to this machine (DNS rebinding). So requests for data must come from this very page, and to a name of
# this machine.


HOST, PORT = "127.0.0.1", 8642  # the page's usual address; IANA has given the port to no service

HEADERS: Mapping[str, str] = {
    "Content-Security-Policy": "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; "
    "base-uri 'none'; form-action 'none'; frame-ancestors 'none'",
    "X-Frame-Options": "DENY",
    "X-Content-Type-Options": "nosniff",
    "Referrer-Policy": "no-referrer",
    "Cross-Origin-Opener-Policy": "same-origin",
    "Cross-Origin-Resource-Policy": "same-origin",
    "Cache-Control": "no-store",
    "Server": "p2pnode",
}


@dataclass(frozen=True, slots=True)
class Address:
    """Address that the page is served at. `port`: 0 is any free port; None is the usual port, or a free one if that is taken."""

    host: str = HOST
    port: int | None = None

    @classmethod
    def parse(cls, text: str) -> Address:
        """Parse `HOST:PORT`, `HOST` or `PORT`. Raises ConfigError."""
        where = f"{HOST}:{text}" if text.isdecimal() else text
        if text.count(":") > 1 and not text.startswith("["):  # ::1
            where = f"[{text}]"
        try:
            parts = urlsplit(f"//{where}")
            host, port = parts.hostname, parts.port
        except ValueError:
            host = None
        if not host:
            raise ConfigError(f"'{text}' is no address for a page; write 127.0.0.1:{PORT}, or 0.0.0.0:{PORT} for other machines")
        return cls(host, port)

    @property
    def is_local(self) -> bool:
        """True if only this machine can send requests."""
        return is_loopback(self.host)


class Guard:
    """Judges requests to the page at `address`."""

    def __init__(self, address: Address, token: str) -> None:
        self._address, self._token = address, token

    def refuses_name(self, host: str) -> str:
        """Return why this `Host` is refused, '' when it isn't."""
        known = names_this_machine(host, self._address.host)
        return "" if known else "this page isn't known by that name; open it by the machine's address"

    def refuses(self, headers: Mapping[str, str], *, acts: bool) -> str:
        """Return why a request is refused, '' when it isn't. `acts`: it does more than read."""
        if why := self.refuses_name(headers.get("Host", "")):
            return why
        origin = headers.get("Origin")
        if origin is not None and urlsplit(origin).netloc != headers.get("Host"):
            return "another page may not ask this one"
        if headers.get("Sec-Fetch-Site", "same-origin") not in ("same-origin", "none"):
            return "another page may not ask this one"
        if acts or not self._address.is_local:
            given = headers.get("Authorization", "").removeprefix("Bearer ")
            if not hmac.compare_digest(given.encode(), self._token.encode()):
                return "open the whole address that the terminal has printed, with what is behind the #"
        return ""


# --- page --------------------------------------------------------------------------------------------------------------


class Dashboard:
    """Serves the page of `source` at `address` while its block runs. `url`: the page's address, with the secret token."""

    def __init__(self, source: Source, address: Address, token: str = "") -> None:
        self._source, self._address, self._token = source, address, token or secrets.token_urlsafe(16)
        self._guard = Guard(address, self._token)
        self._files = files()
        self._looked = asyncio.Event()  # set and replaced after each look
        self._looking: asyncio.Task[None] | None = None
        self._ended = False
        app = web.Application(middlewares=[self._guarded], client_max_size=REQUEST_BYTES_MAX)
        app.add_routes([web.get("/news", self._news), web.post("/do", self._do), web.get("/{name:.*}", self._file)])
        ports = (PORT, 0) if address.port is None else (address.port,)
        self._server = BoundedServer(app, address.host, ports, takes_bodies=True)
        self._readers = self._server.lasting
        self.url = ""

    # --- life -----------------------------------------------------------------------------------------------------------

    async def __aenter__(self) -> Self:
        """Start to serve. Raises ConfigError when the address can't be used."""
        host = self._address.host
        try:
            await self._server.__aenter__()
        except OSError as error:
            where = f"{host}:{self._address.port or PORT}"
            raise ConfigError(
                f"nothing can be served at {where} ({error.strerror or error}); choose another address for the page"
            ) from None
        host = outward(host)
        self.url = f"http://{f'[{host}]' if ':' in host else host}:{self._server.port}/#{self._token}"
        return self

    async def __aexit__(self, *error: object) -> None:
        self._ended = True
        self._looked.set()  # lets the readers' streams end cleanly
        if self._looking is not None:
            self._looking.cancel()
            await asyncio.wait((self._looking,))
        await self._server.__aexit__()

    # --- requests -------------------------------------------------------------------------------------------------------

    @web.middleware
    async def _guarded(self, request: web.Request, handler: Handler) -> web.StreamResponse:
        """Refuse foreign pages, and add the headers that every answer has."""
        if request.path in ("/news", "/do"):
            refusal = self._guard.refuses(request.headers, acts=request.path == "/do")
        else:
            refusal = self._guard.refuses_name(request.headers.get("Host", ""))
        try:
            response = _sentence(403, refusal) if refusal else await handler(request)
        except web.HTTPException as error:
            response = _sentence(error.status, error.reason)
        if not response.prepared:
            response.headers.update(HEADERS)
        return response

    async def _file(self, request: web.Request) -> web.StreamResponse:
        found = self._files.get(request.path)
        if found is None:
            return _sentence(404, "there is only one page here: /")
        kind, data = found
        response = web.Response(body=data, content_type=kind, charset="utf-8")
        if re.search(r"\bgzip\b(?!\s*;\s*q=0(?![.\d]*[1-9]))", request.headers.get("Accept-Encoding", ""), re.IGNORECASE):
            response.enable_compression(web.ContentCoding.gzip)  # aiohttp's own choice overlooks "gzip;q=0"
        return response

    async def _do(self, request: web.Request) -> web.StreamResponse:
        try:
            asked = json.loads(await request.text())
        except (ValueError, RecursionError):
            asked = None
        if not isinstance(asked, dict) or asked.get("do") not in ("pause", "resume", "invite"):
            return _sentence(400, "this page can pause, resume and invite, nothing else")
        try:
            async with asyncio.timeout(REQUEST_S_MAX):
                return web.json_response(await self._source.act(asked))
        except ConfigError as error:
            return _sentence(409, str(error))
        except TimeoutError:
            return _sentence(504, "the node doesn't answer; try again")

    async def _news(self, request: web.Request) -> web.StreamResponse:
        """Stream the news to one page until it disconnects."""
        if len(self._readers) >= READERS_MAX:
            return _sentence(503, f"{READERS_MAX} pages are open already; close one")
        self._readers.add(request.protocol)
        if self._looking is None or self._looking.done():
            self._looking = asyncio.create_task(self._look_while_watched())
        response = web.StreamResponse(headers={**HEADERS, "Content-Type": "text/event-stream"})
        try:
            await response.prepare(request)
            with suppress(TimeoutError, ConnectionError):
                await self._tell(response)
        finally:
            self._readers.discard(request.protocol)
        return response

    async def _tell(self, response: web.StreamResponse) -> None:
        place, told = 0, time.monotonic()
        while not self._ended:
            looked = self._looked
            place, text = self._source.feed.since(place)
            if text or time.monotonic() - told >= QUIET_S:
                told = time.monotonic()
                async with asyncio.timeout(READER_S_MAX):
                    await response.write(f"data: {text}\n\n".encode() if text else b":\n\n")
            await looked.wait()

    async def _look_while_watched(self) -> None:
        while self._readers:
            try:
                await self._source.look()
            except Exception:  # the next look may succeed; until then the page shows an old picture
                log.exception("the page can't be brought up to date")
            looked, self._looked = self._looked, asyncio.Event()
            looked.set()
            await asyncio.sleep(LOOK_S)


@contextmanager
def beside(source: Source, address: Address) -> Iterator[str]:
    """Serve the page from a thread of its own, for a program with a busy main thread. Yields its `url`. Raises ConfigError."""
    with in_thread(Dashboard(source, address), "dashboard") as page:
        yield page.url


def _sentence(status: int, text: str) -> web.Response:
    return web.json_response({"error": text}, status=status)
