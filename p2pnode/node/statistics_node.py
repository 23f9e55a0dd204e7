"""Run a member that has no model yet, and exchanges only sums.

It uses the data directory, identity, port and keys of the node that starts there later, so that
invitations and admissions stay valid. Its schema is that of no model, so it links only with members
in the same phase. It has no trainer, no control socket and no checkpoints.
"""

from __future__ import annotations

import asyncio
import random
import secrets
import time
from collections.abc import Callable, Coroutine, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import AsyncExitStack, contextmanager, suppress
from dataclasses import replace
from functools import partial
from hashlib import sha256
from typing import Any, TypeVar

from p2pnode.config.config import Config
from p2pnode.network.access import key_file
from p2pnode.network.access.admin import AccessAdmin
from p2pnode.network.access.inviting import Routes
from p2pnode.network.access.joining import all_relays, join_or_create, undo_join
from p2pnode.network.access.policy import Access
from p2pnode.network.discovery.interface import NodeContext
from p2pnode.network.discovery.registry import enabled_sources
from p2pnode.network.discovery.runner import Discovery
from p2pnode.network.discovery.sources import StaticAddresses
from p2pnode.node.access_writer import AccessWriter
from p2pnode.node.disk_writer import DiskWriter
from p2pnode.node.report_log import log_report
from p2pnode.node.sums import to_document
from p2pnode.node.transport_setup import start_transport
from p2pnode.protocols.api import effects as fx
from p2pnode.protocols.api.events import (
    Admit,
    Event,
    Join,
    Leave,
    PeerDown,
    PeerUp,
    PublishSums,
    Tick,
)
from p2pnode.protocols.api.model_state import ModelState
from p2pnode.protocols.api.settings import CoreSettings
from p2pnode.protocols.core.core import Core
from p2pnode.protocols.presence.sums import Sums
from p2pnode.protocols.presence.sums_mode import SumsSettings, SumsStatus
from p2pnode.protocols.wire.identity import Identity, PeerId, peer_text
from p2pnode.protocols.wire.merkle import Digest
from p2pnode.protocols.wire.messages import SCHEMA_BYTES

TICK_S = 0.05
GOODBYE_S_MAX = 0.8
_NO_MODEL = Digest(sha256(b"p2pnode/1 no model yet").digest())

T = TypeVar("T")


@contextmanager
def statistics_node(config: Config) -> Iterator[StatisticsNode]:
    """Run a `StatisticsNode` in a thread. Raises `P2PNodeError` if it can't start."""
    node = StatisticsNode(config)
    with ThreadPoolExecutor(1, thread_name_prefix="p2pnode-statistics") as thread:
        running = thread.submit(asyncio.run, node.run())
        try:
            node.started.result()
            yield node
        finally:
            node.should_stop = True
    running.result()


class StatisticsNode:
    """A member of an invited swarm, before it has a model. Create one with `statistics_node`.

    `publish`, `records` and `invite` must be called outside the thread that executes `run`.

    Attributes:
        linked: The peers that have a link now.
        lost: The peers whose link has ended since the start.
    """

    def __init__(self, config: Config) -> None:
        self.started: Future[None] = Future()
        self.should_stop = False
        self.linked: set[PeerId] = set()
        self.lost: set[PeerId] = set()
        self._config = config
        self._early_events: list[Event] | None = []  # None once the core exists.
        self._tasks: set[asyncio.Task[None]] = set()

    def publish(self, topic: str, sums: Sums) -> None:
        """Publish what a `SumsDisclosure` has returned."""
        self._call(lambda: self._post(PublishSums(topic, sums.encode(), time.time())))

    def records(self, topic: str) -> dict[str, Any]:
        """Return what a node answers to a `sums` request."""
        status = self._call(lambda: self._core.status(time.monotonic()).of(SumsStatus))
        assert status is not None
        return to_document(status, topic, self._access.peer)

    def invite(self) -> dict[str, Any]:
        """Return what a node answers to an `invite` request."""
        return self._call(lambda: self._admin.do({"do": "invite"}))

    def _call(self, function: Callable[[], T]) -> T:
        async def call() -> T:
            return function()

        return asyncio.run_coroutine_threadsafe(call(), self._loop).result()

    async def run(self) -> None:
        """Start the node, complete `started`, and drive the core until `should_stop` is set."""
        self._loop = asyncio.get_running_loop()
        async with AsyncExitStack() as stack:
            try:
                await self._start(stack)
            except BaseException as error:
                self.started.set_exception(error)
                raise
            self.started.set_result(None)
            while not self.should_stop:
                await asyncio.sleep(TICK_S)
                self._loop.call_soon(self._post, Tick())
            self._post(Leave())
            with suppress(TimeoutError):
                async with asyncio.timeout(GOODBYE_S_MAX):
                    while self.linked:  # noqa: ASYNC110
                        await asyncio.sleep(TICK_S)

    async def _start(self, stack: AsyncExitStack) -> None:
        disk = await DiskWriter.open(self._config.data_dir)
        stack.push_async_callback(disk.close)
        stack.push_async_callback(self._cancel_tasks)
        store = disk.store
        previous_keyring = key_file.load(store.directory)
        access = join_or_create(self._config, store)
        assert isinstance(access, Access), "the caller refuses an open swarm"
        self._access = access
        config = replace(
            self._config, swarm=access.swarm, via=all_relays(self._config, access.keyring)
        )
        self._config = config
        writer = AccessWriter(disk, access, self._spawn)
        access.admitted = lambda peer, invite, ticket: self._loop.call_soon_threadsafe(
            self._post, Admit(peer, invite, ticket, time.time())
        )
        try:
            self._transport = await start_transport(config, store, None, access, self._post)
        except BaseException:
            undo_join(store, previous_keyring, access)
            raise
        stack.push_async_callback(writer.settle)
        stack.push_async_callback(self._transport.stop)

        rng = random.Random(secrets.randbits(128))
        settings = CoreSettings(
            swarm=config.swarm,
            schema=_NO_MODEL[:SCHEMA_BYTES],
            samples=0,
            model_bytes_max=1,
            limits=config.bounds,
            modes=(SumsSettings(config.name or peer_text(access.peer)[-8:]),),
        )
        self._core = Core(
            identity=Identity(store.seed),
            settings=settings,
            model=ModelState(_NO_MODEL, 1),
            randomness=rng,
            now=time.monotonic(),
            addresses=self._transport.addresses,
            roster=access.roster,
        )
        early_events = self._early_events or []
        self._early_events = None
        for event in early_events:
            self._post(event)
        self._admin.restore()

        addresses = StaticAddresses()
        for address in access.join:
            addresses.add(address)
        known_peers = partial(disk.run, store.peers)
        context = NodeContext(config, access.peer, access.rendezvous, self._transport, known_peers)
        discovery = Discovery(
            {"join": addresses, **enabled_sources(context)},
            # The core keeps the last few addresses of each peer, but sources list the best first.
            lambda found: self._post(Join(found[::-1])),
            lambda: self._core.needs_peers,
            rng,
        )
        self._spawn(discovery.run())

    @property
    def _admin(self) -> AccessAdmin:
        routes = Routes(self._transport.addresses, self._config.via, ())
        return AccessAdmin(self._access, routes, self._post)

    def _post(self, event: Event) -> None:
        if self._early_events is not None:
            self._early_events.append(event)
            return
        if isinstance(event, PeerUp):
            self.linked.add(event.peer)
        elif isinstance(event, PeerDown):
            self.linked.discard(event.peer)
            self.lost.add(event.peer)
        for effect in self._core.handle(event, time.monotonic()):
            match effect:
                case fx.Send(peer, data):
                    self._transport.send(peer, data)
                case fx.Dial(target, addresses):
                    self._transport.dial(target, addresses)
                case fx.Hangup(peer, reason):
                    self._transport.hangup(peer, reason)
                case fx.StoreRecord():
                    self._access.recorded(effect)
                case fx.Report():
                    log_report(effect, "-")

    def _spawn(self, work: Coroutine[Any, Any, None]) -> None:
        task = asyncio.create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    async def _cancel_tasks(self) -> None:
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)
