"""Helpers for tests of a node under attack: attacker processes, honest traffic, resource usage."""

import asyncio
import gc
import itertools
import json
import os
import sys
import time
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import trio

from p2pnode.protocols.api.events import DialFailed, Frame, PeerDown, PeerUp
from tests.support.transports import Node
from tests.support.waiting import COME_S

# Set to 10 for attacks of full size.
SCALE = int(os.environ.get("HOSTILE_SCALE", "1"))


def port(node: Node) -> int:
    return int(node.transport.addresses[0].split("/")[4])


def engine(node: Node) -> Any:
    transport: Any = node.transport
    return transport._engine


@dataclass
class Attack:
    """A running attack."""

    held: int
    refused: int
    took_s: float
    process: asyncio.subprocess.Process = field(repr=False)

    async def left(self) -> int:
        """Return the number of open connections, once it has stopped falling."""
        assert self.process.stdout is not None
        async with asyncio.timeout(COME_S * SCALE):
            found: dict[str, float] = json.loads(await self.process.stdout.readline())
        return int(found["left"])


@asynccontextmanager
async def strangers(phase: str, node: Node, count: int, sources: int) -> AsyncIterator[Attack]:
    pipe = asyncio.subprocess.PIPE
    command = (
        sys.executable,
        "-m",
        "tests.support.hostile_client",
        phase,
        str(port(node)),
        str(count),
        str(sources),
    )
    process = await asyncio.create_subprocess_exec(*command, stdin=pipe, stdout=pipe)
    assert process.stdout is not None
    try:
        async with asyncio.timeout(COME_S * SCALE):
            summary = json.loads(await process.stdout.readline())
        yield Attack(summary["held"], summary["refused"], summary["took_s"], process)
    finally:
        if process.returncode is None:
            process.kill()
        await process.communicate()


async def exchange(honest: Node, node: Node) -> None:
    """Open a link, exchange a frame each way, and close it."""
    end = time.monotonic() + COME_S
    ups = len(honest.all(PeerUp))
    frames = len(honest.all(Frame))
    downs = len(honest.all(PeerDown))
    node_frames = len(node.all(Frame))
    for failed in itertools.count(len(honest.all(DialFailed)) + 1):
        honest.transport.dial(node.peer, node.transport.addresses)
        await honest.until(
            lambda: len(honest.all(PeerUp)) > ups or len(honest.all(DialFailed)) >= failed  # noqa: B023
        )
        if len(honest.all(PeerUp)) > ups:
            break
        assert time.monotonic() < end, honest.all(DialFailed)[-1]
        await asyncio.sleep(0.1)
    honest.transport.send(node.peer, b"hello")
    await node.next(Frame, node_frames + 1)
    node.transport.send(honest.peer, b"hello yourself")
    await honest.next(Frame, frames + 1)
    honest.transport.hangup(node.peer, "done")
    await honest.next(PeerDown, downs + 1)


def tasks(task: Any) -> Iterator[Any]:
    yield task
    for nursery in task.child_nurseries:
        for child in nursery.child_tasks:
            yield from tasks(child)


@dataclass(frozen=True)
class Usage:
    """The resources that a node uses in this process and its thread."""

    files: int
    tasks: int
    resident: int  # bytes


async def usage(node: Node) -> Usage:
    async def count() -> int:
        return len(list(tasks(trio.lowlevel.current_root_task())))

    transport: Any = node.transport
    gc.collect()
    return Usage(len(os.listdir("/proc/self/fd")), await transport._thread.call(count), resident())


def objects() -> int:
    """Count the objects that the garbage collector tracks."""
    gc.collect()
    return len(gc.get_objects())


def alive(*kinds: type) -> int:
    """Count the live instances of these classes."""
    gc.collect()
    return sum(type(thing) in kinds for thing in gc.get_objects())


async def forgotten(*kinds: type, but: int, seconds: float = COME_S) -> bool:
    """Return whether the number of live instances soon falls to the allowed count.

    A waiting loop may still reference the last instance that it handled.
    """
    until = time.monotonic() + seconds
    while alive(*kinds) > but and time.monotonic() < until:  # noqa: ASYNC110  (the collector has no event)
        await asyncio.sleep(0.2)
    return alive(*kinds) <= but


def resident() -> int:
    """Return the resident memory of this process, in bytes."""
    return int(Path("/proc/self/statm").read_text().split()[1]) * os.sysconf("SC_PAGE_SIZE")


async def settled(node: Node, before: Usage, seconds: float = COME_S) -> Usage:
    """Return the usage after connections have closed. Wait at most `seconds`."""
    until = time.monotonic() + seconds
    while True:
        now = await usage(node)
        if (now.files <= before.files and now.tasks <= before.tasks) or time.monotonic() > until:
            return now
        await asyncio.sleep(0.1)
