"""Drive headless Chromium over the DevTools protocol, and collect the errors of its console."""

import asyncio
import base64
import itertools
import json
import shutil
import tempfile
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

import aiohttp

from tests.support.waiting import COME_S

CHROMIUM = (
    shutil.which("chromium") or shutil.which("chromium-browser") or shutil.which("google-chrome")
)
FLAGS = (
    "--headless=new",
    "--no-sandbox",
    "--disable-gpu",
    "--disable-dev-shm-usage",
    "--no-first-run",
    "--hide-scrollbars",
    "--disable-background-networking",
    "--remote-debugging-port=0",
)
MESSAGE_BYTES_MAX = 64 << 20  # a screenshot


class Page:
    """A browser tab. `errors` collects the errors of its console, scripts and requests."""

    def __init__(self, socket: aiohttp.ClientWebSocketResponse, session: str) -> None:
        self._socket = socket
        self._session = session
        self._answers: dict[int, asyncio.Future[dict[str, Any]]] = {}
        self._numbers = itertools.count(100)
        self.errors: list[str] = []

    async def listen(self) -> None:
        """Receive replies and events until the browser exits."""
        async for message in self._socket:
            reply = message.json()
            if (waiting := self._answers.pop(reply.get("id"), None)) is not None:
                waiting.set_result(reply)
            match reply:
                case {"method": "Runtime.exceptionThrown", "params": {"exceptionDetails": details}}:
                    self.errors.append(
                        str(details.get("exception", {}).get("description", details["text"]))
                    )
                case {
                    "method": "Runtime.consoleAPICalled",
                    "params": {"type": "error" | "warning", "args": args},
                }:
                    self.errors.append(
                        " ".join(str(arg.get("value", arg.get("description"))) for arg in args)
                    )
                case {
                    "method": "Log.entryAdded",
                    "params": {"entry": {"level": "error" | "warning"} as entry},
                }:
                    self.errors.append(f"{entry['text']} {entry.get('url', '')}")

    async def do(self, method: str, **params: Any) -> Any:
        """Send a protocol command and return its result."""
        number = next(self._numbers)
        answer = self._answers[number] = asyncio.get_running_loop().create_future()
        await self._socket.send_json(
            {"id": number, "sessionId": self._session, "method": method, "params": params}
        )
        async with asyncio.timeout(COME_S):
            reply = await answer
        assert "result" in reply, f"{method}: {reply}"
        return reply["result"]

    async def look(self, width: int, height: int, *, dark: bool) -> None:
        """Emulate a screen size and a color scheme."""
        await self.do(
            "Emulation.setDeviceMetricsOverride",
            width=width,
            height=height,
            deviceScaleFactor=1,
            mobile=width < 600,
        )
        scheme = {"name": "prefers-color-scheme", "value": "dark" if dark else "light"}
        await self.do("Emulation.setEmulatedMedia", features=[scheme])

    async def open(self, url: str) -> None:
        """Navigate to a page."""
        await self.do("Page.navigate", url=url)

    async def run(self, script: str) -> Any:
        """Evaluate and await a JavaScript expression. Fail if it throws."""
        reply = await self.do(
            "Runtime.evaluate", expression=script, awaitPromise=True, returnByValue=True
        )
        assert "exceptionDetails" not in reply, reply["exceptionDetails"]
        return reply["result"].get("value")

    async def until(self, script: str) -> None:
        """Wait until the expression is true."""
        async with asyncio.timeout(COME_S):
            while not await self.run(script):  # noqa: ASYNC110 - the page says nothing by itself
                await asyncio.sleep(0.1)

    async def text(self, element_id: str) -> str:
        """Return the text of an element."""
        return str(await self.run(f"document.getElementById('{element_id}').textContent"))

    async def until_text(self, element_id: str, part: str) -> None:
        """Wait until the text of an element contains `part`."""
        text = f"document.getElementById('{element_id}')?.textContent"
        await self.until(f"{text}.includes({json.dumps(part)})")

    async def screenshot(self) -> bytes:
        """The whole page as PNG."""
        shot = await self.do("Page.captureScreenshot", captureBeyondViewport=True)
        return base64.b64decode(shot["data"])


@asynccontextmanager
async def browser() -> AsyncIterator[Page]:
    """Start a browser with an empty page."""
    assert CHROMIUM is not None, "tests must be skipped without Chromium"
    with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as directory:
        process = await asyncio.create_subprocess_exec(
            *(CHROMIUM, *FLAGS, f"--user-data-dir={directory}", "about:blank"),
            stderr=asyncio.subprocess.PIPE,
        )
        assert process.stderr is not None
        try:
            async with asyncio.timeout(COME_S):
                while b"DevTools listening on " not in (line := await process.stderr.readline()):
                    assert line, "chromium exited during startup"
            address = line.decode().partition("listening on ")[2].strip()
            async with (
                aiohttp.ClientSession() as client,
                client.ws_connect(address, max_msg_size=MESSAGE_BYTES_MAX) as socket,
            ):
                await socket.send_json(
                    {"id": 1, "method": "Target.createTarget", "params": {"url": "about:blank"}}
                )
                target = (await _answer(socket, 1))["targetId"]
                params = {"targetId": target, "flatten": True}
                await socket.send_json(
                    {"id": 2, "method": "Target.attachToTarget", "params": params}
                )
                page = Page(socket, (await _answer(socket, 2))["sessionId"])
                listening = asyncio.create_task(page.listen())
                for domain in ("Page", "Runtime", "Log"):
                    await page.do(f"{domain}.enable")
                yield page
                listening.cancel()
        finally:
            if process.returncode is None:
                process.kill()
            # Unlike `wait`, this lasts until the browser's helpers have closed the pipe too.
            await process.communicate()


async def _answer(socket: aiohttp.ClientWebSocketResponse, number: int) -> dict[str, Any]:
    while (reply := await socket.receive_json()).get("id") != number:
        pass
    result: dict[str, Any] = reply["result"]
    return result
