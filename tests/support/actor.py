"""A fake daemon for the tests of `p2pnode demo`. It starts in a tenth of a second.

Like a real daemon, it has a child process, prints a JSON line when it is ready, and serves a
control socket. The environment variable `SILENT` lists nodes that never report that they are ready.
The arguments are those of `python -m p2pnode run`.
"""

import asyncio
import json
import os
import signal
import sys
from pathlib import Path

ADDRESS = "/ip4/127.0.0.1/tcp/1/p2p/12D3KooWPjceQrSwdWXPyLLeABRXmuqt69Rg3sBYbU1Nft9HyQ6X"


async def main() -> None:
    """Run until a signal arrives or stdin is closed."""
    directory = Path(sys.argv[sys.argv.index("--data-dir") + 1])
    stop_requested = asyncio.Event()
    for number in (signal.SIGTERM, signal.SIGINT):
        asyncio.get_running_loop().add_signal_handler(number, stop_requested.set)
    # The child must not outlive the test.
    asyncio.get_running_loop().add_reader(0, lambda: os.read(0, 4096) or stop_requested.set())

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
        await stop_requested.wait()
    child.kill()
    await child.wait()


if __name__ == "__main__":
    asyncio.run(main())
