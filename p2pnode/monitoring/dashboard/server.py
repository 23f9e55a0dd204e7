"""Serves the page: its files, the stream of news, and a person's requests to nodes.

Owns the readers and their bounds; `p2pnode/monitoring/web.py` has those of connections. No request
can slow a node down: the page runs in a process of its own, and asks the nodes about once a second,
whatever the number of readers, and only while there are any. A slow reader misses pictures, and is
disconnected when it reads nothing at all.

The news are server-sent events (WHATWG HTML, 9.2), read by `fetch`, because `EventSource` can't
carry a token.
"""

from __future__ import annotations

import asyncio
import hmac
import json
import logging
import re
import secrets
import threading
import time
from collections import deque
from collections.abc import Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass
from importlib import resources
from typing import Any, Protocol, Self
from urllib.parse import urlsplit

from aiohttp import web
from aiohttp.typedefs import Handler

from p2pnode.config.multiaddr import is_loopback, outward
from p2pnode.errors import ConfigError
from p2pnode.monitoring.web import REQUEST_S_MAX, names_this_machine, serving

log = logging.getLogger(__name__)

LOOK_S = 1.0  # between two looks at the nodes: as fast as a person reads
READERS_MAX = 16  # pages at once
READER_S_MAX = 30.0  # for a page to read one piece of news; then it counts as gone
QUIET_S = 15.0  # without news, after which a page gets a sign of life
REQUEST_BYTES_MAX = 4096
TYPES = {"html": "text/html", "css": "text/css", "js": "text/javascript", "svg": "image/svg+xml"}


# --- feed -----------------------------------------------------------------------------------------
# Keeps the news for pages: the newest pictures, and a history of bounded length. Every reader has a
# place in it.
#
# Owns the bounds. A slow page delays nothing here: it gets the newest picture when it comes back,
# and misses those in between. Safe between threads, since a simulation fills the feed from its own
# thread.


ROWS_MAX = 6000  # of history, about 1 MB; above it the older half is thinned
Document = Mapping[str, Any]


class Feed:
    """Pictures and history for all pages.

    `about`: what never changes; `scenes_max`: pictures kept, at 1 only the present one.
    """

    def __init__(self, about: Document, scenes_max: int = 1) -> None:
        self._about = _text(about)
        self._scenes: deque[tuple[int, str]] = deque(maxlen=scenes_max)
        self._rows: list[tuple[int, str]] = []
        self._number = 1  # of the newest item; a new reader is at 0
        self._lock = threading.Lock()

    def show(self, scene: Document) -> None:
        """Add a picture, unless it equals the last one."""
        text = _text(scene)
        with self._lock:
            if not self._scenes or self._scenes[-1][1] != text:
                self._number += 1
                self._scenes.append((self._number, text))

    def add(self, rows: Iterable[Document]) -> None:
        """Add rows of history, in order."""
        texts = [_text(row) for row in rows]
        with self._lock:
            for text in texts:
                self._number += 1
                self._rows.append((self._number, text))
                if len(self._rows) > ROWS_MAX:
                    del self._rows[1 : ROWS_MAX // 2 : 2]

    def since(self, place: int) -> tuple[int, str]:
        """Return the news since a reader's `place` (0: a new reader) as JSON, and its new place; an
        empty text without news.
        """
        with self._lock:
            if place == self._number:
                return place, ""
            scenes, rows = (
                ",".join(text for number, text in kept if number > place)
                for kept in (self._scenes, self._rows)
            )
            about = "" if place else f'"about":{self._about},'
            return self._number, f'{{{about}"scenes":[{scenes}],"rows":[{rows}]}}'


def known(document: Document) -> dict[str, Any]:
    """Return a document without its unknown (None) values."""
    return {key: value for key, value in document.items() if value is not None}


def _text(document: Document) -> str:
    return json.dumps(known(document), separators=(",", ":"), ensure_ascii=False, allow_nan=False)


class Source(Protocol):
    """Source of the page's pictures: running nodes, or a simulation."""

    feed: Feed

    async def look(self) -> None:
        """Bring the feed up to date. Called every `LOOK_S` while the page has readers."""

    async def act(self, request: Document) -> dict[str, Any]:
        """Carry out a request: `do` is pause, resume or invite, `node` a peer id.

        Raises ConfigError when that is impossible.
        """


# --- film -----------------------------------------------------------------------------------------
# Pictures of a whole simulated run, which the page shows in any order.
#
# Owns the number of pictures kept. The run may still go on: it adds its pictures from its own
# thread.


SCENES_MAX = 256  # a run has 200 (`simulations.simulation.SLICES`)


class Film:
    """Pictures of a run, as a `Source`.

    `about`: its name, its length in virtual seconds, and its faults.
    """

    def __init__(self, about: Document) -> None:
        self.feed = Feed(about, SCENES_MAX)

    async def look(self) -> None:
        """Do nothing: the run adds its pictures itself."""

    async def act(self, request: Document) -> dict[str, Any]:
        """Raise ConfigError: a simulation takes no requests."""
        raise ConfigError("simulated nodes take no orders")


# --- guard ----------------------------------------------------------------------------------------
# Decides which requests may read the page or act by it, and what a browser may do with the page.
#
# Owns the address that the page is served at, the token in it, and the headers of each answer. On
# loopback every local user may look; elsewhere the token is needed. To act (pause, resume, invite)
# always takes the token. It stands behind a `#` in the address, so browsers send it to no other
# site, and a foreign page can't know it.
#
# A foreign page can make a browser send requests to this page, under the foreign page's own name
# (cross-site requests) or under a name that it has pointed to this machine (DNS rebinding). So
# requests for data must come from this very page, and to a name of this machine.


# the page's usual address; IANA has given the port to no service
HOST = "127.0.0.1"
PORT = 8642

HEADERS: Mapping[str, str] = {
    "Content-Security-Policy": (
        "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src "
        "'self'; base-uri 'none'; form-action 'none'; frame-ancestors 'none'"
    ),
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
    """Address that the page is served at.

    `port`: 0 is any free port; None is the usual port, or a free one if that is taken.
    """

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
            host = parts.hostname
            port = parts.port
        except ValueError:
            host = None
        if not host:
            raise ConfigError(
                f"'{text}' is no address for a page; write 127.0.0.1:{PORT}, or 0.0.0.0:{PORT} "
                "for other machines"
            )
        return cls(host, port)


def refusal(path: str, headers: Mapping[str, str], host: str, token: str) -> str:
    """Return why a request to the page at `host` is refused, '' when it isn't."""
    name = headers.get("Host", "")
    origin = headers.get("Origin")
    if not names_this_machine(name, host):
        return "this page isn't known by that name; open it by the machine's address"
    if path not in ("/news", "/do"):  # the page's files
        return ""
    is_foreign = origin is not None and urlsplit(origin).netloc != name
    if is_foreign or headers.get("Sec-Fetch-Site", "same-origin") not in ("same-origin", "none"):
        return "another page may not ask this one"
    if path == "/do" or not is_loopback(host):
        given = headers.get("Authorization", "").removeprefix("Bearer ")
        if not hmac.compare_digest(given.encode(), token.encode()):
            return "open the whole address that the terminal has printed, with what is behind the #"
    return ""


# --- page -----------------------------------------------------------------------------------------


def files() -> dict[str, tuple[str, bytes]]:
    """Return the page's files: type and content by path."""
    directory = resources.files("p2pnode.monitoring.dashboard").joinpath("page")
    found = {
        f"/{one.name}": (kind, one.read_bytes())
        for one in directory.iterdir()
        if (kind := TYPES.get(one.name.rpartition(".")[2]))
    }
    return {**found, "/": found["/index.html"]}


class Dashboard:
    """Serves the page of `source` at `address` while its block runs.

    `url`: the page's address, with the secret token.
    """

    def __init__(self, source: Source, address: Address, token: str = "") -> None:
        self._source = source
        self._address = address
        self._token = token or secrets.token_urlsafe(16)
        self._files = files()
        self._looked = asyncio.Event()  # set and replaced after each look
        self._looking: asyncio.Task[None] | None = None
        self._ended = False
        app = web.Application(middlewares=[self._guarded], client_max_size=REQUEST_BYTES_MAX)
        app.add_routes(
            [
                web.get("/news", self._news),
                web.post("/do", self._do),
                web.get("/{name:.*}", self._file),
            ]
        )
        ports = (PORT, 0) if address.port is None else (address.port,)
        self._readers: set[web.RequestHandler] = set()
        self._server = serving(app, address.host, ports, takes_bodies=True, lasting=self._readers)
        self.url = ""

    # --- life -------------------------------------------------------------------------------------

    async def __aenter__(self) -> Self:
        """Start to serve. Raises ConfigError when the address can't be used."""
        try:
            port = await self._server.__aenter__()
        except OSError as error:
            where = f"{self._address.host}:{self._address.port or PORT}"
            raise ConfigError(
                f"nothing can be served at {where} ({error.strerror or error}); choose another "
                "address for the page"
            ) from None
        host = outward(self._address.host)
        self.url = f"http://{f'[{host}]' if ':' in host else host}:{port}/#{self._token}"
        return self

    async def __aexit__(self, *error: object) -> None:
        self._ended = True
        self._looked.set()  # lets the readers' streams end cleanly
        if self._looking is not None:
            self._looking.cancel()
            await asyncio.wait((self._looking,))
        await self._server.__aexit__(None, None, None)

    # --- requests ---------------------------------------------------------------------------------

    @web.middleware
    async def _guarded(self, request: web.Request, handler: Handler) -> web.StreamResponse:
        """Refuse foreign pages, and add the headers that every answer has."""
        why = refusal(request.path, request.headers, self._address.host, self._token)
        try:
            response = _sentence(403, why) if why else await handler(request)
        except web.HTTPException as error:
            response = _sentence(error.status, error.reason)
        if not response.prepared:
            response.headers.update(HEADERS)
        return response

    async def _file(self, request: web.Request) -> web.StreamResponse:
        if request.path not in self._files:
            return _sentence(404, "there is only one page here: /")
        kind, data = self._files[request.path]
        response = web.Response(body=data, content_type=kind, charset="utf-8")
        if re.search(
            r"\bgzip\b(?!\s*;\s*q=0(?![.\d]*[1-9]))",
            request.headers.get("Accept-Encoding", ""),
            re.IGNORECASE,
        ):
            # Aiohttp's own choice overlooks "gzip;q=0".
            response.enable_compression(web.ContentCoding.gzip)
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
        place = 0
        told = time.monotonic()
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
            looked = self._looked
            self._looked = asyncio.Event()
            looked.set()
            await asyncio.sleep(LOOK_S)


def _sentence(status: int, text: str) -> web.Response:
    return web.json_response({"error": text}, status=status)
