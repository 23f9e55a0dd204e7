"""The node's side of a training loop that isn't its own."""

from __future__ import annotations

import asyncio
import gc
import socket
from pathlib import Path
from typing import Any

from p2pnode.training.attached import AttachedLoop
from p2pnode.training.messages import TrainerSettings


def test_loop_ending_during_a_cancelled_request_logs_no_traceback(
    tmp_path: Path,
) -> None:
    """As when a node stops while the loop's answer would take long."""
    complaints: list[Any] = []

    async def ended() -> None:
        asyncio.get_running_loop().set_exception_handler(
            lambda _, context: complaints.append(context["message"])
        )
        node, theirs = socket.socketpair()
        reader, writer = await asyncio.open_connection(sock=theirs)
        attached = AttachedLoop(TrainerSettings("custom-loop"), tmp_path / "blobs", node)
        starting = asyncio.create_task(attached.start())
        await reader.readexactly(1)
        starting.cancel()
        await asyncio.wait((starting,))
        writer.close()
        await attached.stop()

    asyncio.run(ended())
    gc.collect()
    assert not complaints
