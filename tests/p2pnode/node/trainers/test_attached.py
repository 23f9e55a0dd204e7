"""The node's side of an attached custom loop."""

import asyncio
import gc
import socket
from pathlib import Path
from typing import Any

import pytest

from p2pnode.ipc.messages import TrainerSettings
from p2pnode.node.trainers.attached import AttachedLoop, LoopChannel


@pytest.mark.realtime
def test_loop_ending_during_a_cancelled_request_logs_no_traceback(
    tmp_path: Path,
) -> None:
    """This happens when a node stops while the loop is slow to respond."""
    complaints: list[Any] = []

    async def ended() -> None:
        asyncio.get_running_loop().set_exception_handler(
            lambda _, context: complaints.append(context["message"])
        )
        node, loop_socket = socket.socketpair()
        reader, writer = await asyncio.open_connection(sock=loop_socket)
        channel = LoopChannel(*await asyncio.open_connection(sock=node))
        listening = asyncio.create_task(channel.listen(lambda *call: None))
        attached = AttachedLoop(TrainerSettings("custom-loop"), tmp_path / "blobs", channel)
        starting = asyncio.create_task(attached.start())
        await reader.readexactly(1)
        starting.cancel()
        await asyncio.wait((starting,))
        writer.close()
        await listening
        await attached.stop()
        await channel.close()

    asyncio.run(ended())
    gc.collect()
    assert not complaints
