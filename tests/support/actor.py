"""Plays a daemon for `p2pnode demo`: what the demo starts, asks and ends, there in a tenth of a
second.

Owns a process with a child of its own, as a daemon has, and its end of the conversation: a line of
JSON, and a control socket. `SILENT` in its environment names nodes that never say that they have
started. Its arguments are those of `python -m p2pnode run`.
"""

from __future__ import annotations

import asyncio
import json
import os
import signal
import sys
from pathlib import Path

ADDRESS = "/ip4/127.0.0.1/tcp/1/p2p/12D3KooWPjceQrSwdWXPyLLeABRXmuqt69Rg3sBYbU1Nft9HyQ6X"


async def main() -> None:
    """Until a signal, or the end of stdin."""
    directory = Path(sys.argv[sys.argv.index("--data-dir") + 1])
    told = asyncio.Event()
    for number in (signal.SIGTERM, signal.SIGINT):
        asyncio.get_running_loop().add_signal_handler(number, told.set)
    # Nor does it outlive a test.
    asyncio.get_running_loop().add_reader(0, lambda: os.read(0, 4096) or told.set())

    async def answer(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.readline()
        writer.write(json.dumps({"state": "running", "pid": os.getpid()}).encode() + b"\n")
        await writer.drain()
        writer.close()

    child = await asyncio.create_subprocess_exec(
        "sleep", "600", stdin=asyncio.subprocess.DEVNULL, stdout=2
    )
    os.chdir(directory)  # the whole path may be too long for a socket
    async with await asyncio.start_unix_server(answer, "control.sock"):
        if directory.name not in os.environ.get("SILENT", ""):
            print(json.dumps({"addresses": [ADDRESS]}), flush=True)
        await told.wait()
    child.kill()
    await child.wait()


if __name__ == "__main__":
    asyncio.run(main())
