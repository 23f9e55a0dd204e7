"""Node in an asyncio program: its life, and its interface for the program.

Owns starting and stopping; `assembly.py` makes the parts, `driver.py` drives the core. Prints
nothing, installs no signal handler, keeps nothing global. A failure after the start is a state in
`status`, never the end of the node.

Idea: httpcore's transports for tests.
"""

from __future__ import annotations

import asyncio
import logging
import os
import time
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import AbstractAsyncContextManager, AsyncExitStack, suppress
from dataclasses import replace
from pathlib import Path
from typing import Any, Self

from p2pnode.config.config import Config
from p2pnode.errors import ConfigError, NodeStartedByImport
from p2pnode.monitoring.alerts import AlertLog
from p2pnode.monitoring.status import NodeState, NodeStatus
from p2pnode.network.access.admin import AccessAdmin
from p2pnode.network.access.joining import join_addresses
from p2pnode.network.dial_trace import ADDRESSES_MAX, parse_dial_target
from p2pnode.network.discovery.sources import StaticAddresses
from p2pnode.node.assembly import Overrides, build_node
from p2pnode.node.components import Components
from p2pnode.node.driver import CoreDriver
from p2pnode.node.status import (
    NodeReport,
    ReportStream,
    collect_status,
    figures_of,
    measurements,
    report_of,
    roster_rows,
)
from p2pnode.node.transport_setup import TransportFactory
from p2pnode.protocols.api.events import Leave, ModelEvaluated, Pause, PauseModels
from p2pnode.protocols.api.settings import swarm_digest
from p2pnode.protocols.ledger.status import LedgerStatus
from p2pnode.protocols.wire.identity import peer_text
from p2pnode.storage import checkpoints
from p2pnode.tasks.loading import to_task_spec
from p2pnode.tasks.task import TaskFunction
from p2pnode.training import is_trainer
from p2pnode.training.errors import log_level_for
from p2pnode.training.messages import TrainerSettings
from p2pnode.training.trainer import Trainer

log = logging.getLogger(__name__)

SAVE_CONTACTS_S = 30.0  # between two saves of known peers
ALERT_CHECK_INTERVAL_S = 2.0
LEDGER_S_MAX = 0.5  # at a stop, for the last entries to be written
GOODBYE_S_MAX = 0.8  # and for goodbyes to leave
CLOSE_S_MAX = 2.3  # and for everything but the model


class Node:
    """Participant of a swarm, from `async with` (or `start`) to its end (or `stop`).

    `task`: what to train, in place of the config's task: a function of one `Shard` at the top level
    of a module or file, or its name. `transport`: makes the transport for our 32-byte seed; libp2p
    when None. `trainer`: makes the trainer; a process with the config's program when None.
    `beside`: a context that is open while this node holds its data directory. Starting raises
    ConfigError.
    """

    def __init__(
        self,
        config: Config,
        task: TaskFunction | str | None = None,
        transport: TransportFactory | None = None,
        trainer: Callable[[TrainerSettings, Path], Trainer] | None = None,
        beside: Callable[[Node], AbstractAsyncContextManager[Any]] | None = None,
    ) -> None:
        self.config = config
        self.state = NodeState.NEW
        self._task = to_task_spec(config.task if task is None else task)
        self._overrides = Overrides(
            transport, trainer, None if beside is None else lambda: beside(self)
        )
        self._addresses = StaticAddresses()  # given by a person
        self._stack = AsyncExitStack()
        self._parts: Components | None = None
        self._driver = CoreDriver()
        self._reports = ReportStream()
        self._began = time.monotonic()
        self._alert_log = AlertLog()
        self._final_status: NodeStatus | None = None
        self._beginning: asyncio.Task[None] | None = None
        self._ending: asyncio.Task[None] | None = None

    # --- life -------------------------------------------------------------------------------------

    async def __aenter__(self) -> Self:
        await self.start()
        return self

    async def __aexit__(self, *error: object) -> None:
        await self.stop()

    async def start(self) -> None:
        """Open the data directory, start the training process, listen, and take part.

        Raises ConfigError; then nothing is left.

        Nothing is left either when it is cancelled, however often, or when `stop` is called
        meanwhile, which cancels it.
        """
        if is_trainer():
            raise NodeStartedByImport
        assert self.state is NodeState.NEW, "a node is started once"
        self.state = NodeState.STARTING
        self._beginning = asyncio.create_task(self._begin())
        try:
            await asyncio.shield(self._beginning)
        except BaseException:
            await self.stop()
            raise

    async def _begin(self) -> None:
        driver = self._driver
        parts = await build_node(
            self.config,
            self._task,
            overrides=self._overrides,
            addresses=self._addresses,
            driver=driver,
            stack=self._stack,
        )
        self._parts = parts
        driver.start(parts)
        self.config = parts.config
        self.state = NodeState.RUNNING
        parts.disk.store.log_warnings()
        for work in (
            parts.active_hours.run(),  # first: a node that rests from the start must begin nothing
            parts.jobs.run(self._publish),
            parts.discovery.run(),
            parts.data_cap.run(),
            self._save_contacts_for_ever(parts),
            self._log_alerts_forever(),
            parts.metrics.run(lambda: measurements(parts, self.report(), driver.errors)),
            parts.history.run(lambda: figures_of(parts, self.report())),
            driver.reconnect_after_sleep(parts.transport),
        ):
            driver.spawn(work)
        self.admission.restore()
        if parts.ledger_writer is not None:
            known = driver.snapshot().of(LedgerStatus)
            if known is not None and known.entries:
                log.info("%d entries of %d authors were restored", known.entries, known.authors)
            driver.spawn(parts.ledger_writer.run())
        driver.post_early_events()
        log.info(
            "node %s of swarm '%s' listens on %s",
            self.peer_id,
            self.config.swarm,
            ", ".join(self.addresses),
        )

    async def until_started(self, seconds: float) -> None:
        """Wait until this node has started, at most `seconds`.

        Raises nothing: `state` tells the outcome.
        """
        if self._beginning is not None:
            await asyncio.wait((self._beginning,), timeout=seconds)

    @property
    def stop_s_max(self) -> float:
        """Most seconds that a clean stop takes now."""
        jobs = self._parts.jobs if self._parts else None
        return CLOSE_S_MAX + (jobs.settle_s_max + jobs.save_s_max if jobs else 0.0)

    @property
    def saves_at_end(self) -> bool:
        """Return True if a clean stop now would make a last checkpoint."""
        return (
            self.state is NodeState.RUNNING
            and self._parts is not None
            and _has_model_to_save(self._parts)
        )

    async def stop(self) -> None:
        """Say goodbye, save the model, close everything; within 5 s, or a few times what saving has
        taken before.

        May be called twice: both calls wait for the end. A caller that is cancelled meanwhile gets
        the cancellation at the end, so that nothing is left behind.
        """
        if self.state in (NodeState.STARTING, NodeState.RUNNING):
            self._ending = asyncio.create_task(
                self._end() if self.state is NodeState.RUNNING else self._give_up()
            )
            self.state = NodeState.STOPPING
        if self._ending is None:
            return
        try:
            await asyncio.wait((self._ending,))
        except asyncio.CancelledError:
            await asyncio.wait((self._ending,))
            raise
        self._ending.result()

    async def _give_up(self) -> None:
        """Cancel a start, and close what it has opened."""
        assert self._beginning is not None, "it was starting"
        if not self._beginning.cancelling():  # once: a second time would interrupt its cleaning up
            self._beginning.cancel()
        await asyncio.wait((self._beginning,))
        await self._close()

    async def _end(self) -> None:
        try:
            await self._leave_swarm(self._running)
        finally:
            self._final_status = replace(self.status(), state=NodeState.STOPPED)
            self._parts = None
            await self._close()

    async def _close(self) -> None:
        try:
            await self._driver.close()
        finally:
            try:
                await self._stack.aclose()
            finally:
                self.state = NodeState.STOPPED
                self._reports.publish(None)

    async def _leave_swarm(self, parts: Components) -> None:
        await self._save_contacts(parts)
        settled = await parts.jobs.finish()
        saving = asyncio.create_task(self._save_last(parts, settled))
        self._driver.post_event(Leave())
        with suppress(TimeoutError):
            async with asyncio.timeout(GOODBYE_S_MAX):
                await self._driver.until_unconnected()
        if parts.ledger_writer is not None:  # including the entries made on leaving
            with suppress(TimeoutError):
                async with asyncio.timeout(LEDGER_S_MAX):
                    await parts.ledger_writer.settle()
        await saving

    async def _save_last(self, parts: Components, settled: bool) -> None:
        if not settled:
            log.warning(
                "the training process can't hand over its model now: %d steps since the last "
                "checkpoint are lost",
                parts.jobs.progress.unsaved_steps,
            )
            return
        if not _has_model_to_save(parts):
            return
        try:
            async with asyncio.timeout(parts.jobs.save_s_max):
                await parts.jobs.save()
        except Exception as error:
            log.log(
                log_level_for(error),
                "the last checkpoint failed: %s",
                str(error) or "the training process takes too long",
            )

    # --- contacts and reports ---------------------------------------------------------------------

    async def _log_alerts_forever(self) -> None:
        while True:
            await asyncio.sleep(ALERT_CHECK_INTERVAL_S)
            self.status()

    async def _save_contacts_for_ever(self, parts: Components) -> None:
        while True:
            await asyncio.sleep(SAVE_CONTACTS_S)
            await self._save_contacts(parts)

    async def _save_contacts(self, parts: Components) -> None:
        await parts.disk.remember(self._driver.snapshot().known, self._driver.links, self.addresses)

    def _publish(self) -> None:
        parts = self._running
        report = self.report()
        self._reports.publish(report)
        parts.metrics.model_tested()
        figures = figures_of(parts, report)
        best = parts.jobs.best
        score = best.score_of(report.test_metric, report.test_loss)
        parts.history.tested(figures, parts.jobs.progress.spent_s, score, best.score)
        if parts.config.share_status:
            self._driver.post_event(
                ModelEvaluated(
                    figures["age"], parts.jobs.progress.disclosure.signal(report.test_metric)
                )
            )

    @property
    def _running(self) -> Components:
        if self._parts is None:
            raise RuntimeError(f"this node is {self.state}, not running")
        return self._parts

    # --- the program's interface ------------------------------------------------------------------

    @property
    def peer_id(self) -> str:
        """libp2p peer id of this node, `12D3KooW…`. Raises RuntimeError while not running."""
        return peer_text(self._running.identity.peer)

    @property
    def addresses(self) -> tuple[str, ...]:
        """Multiaddrs at which others can dial this node, with its peer id; empty while not
        running.
        """
        return self._parts.transport.addresses if self._parts else ()

    async def join(self, address: str) -> None:
        """Dial a member's address, now and whenever peers are missing.

        `address` may be an invitation into this node's swarm.

        Raises ConfigError when it names no peer.
        """
        addresses = join_addresses(address, self._parts.access if self._parts else None)
        for one in addresses:
            self._addresses.add(one)
        self._driver.add_addresses(addresses)

    @property
    def roster(self) -> list[dict[str, Any]]:
        """Members, each with its inviter; empty while not running."""
        return roster_rows(self._parts, self._driver.snapshot()) if self._parts else []

    @property
    def admission(self) -> AccessAdmin:
        """Interface to invite, allow and ban. Raises RuntimeError while not running."""
        return AccessAdmin(self._running.access, self.addresses, self._driver.post_event)

    def pause(self, paused: bool) -> bool:
        """Stop learning and begin no exchange, or go on. Return whether the node is paused now."""
        parts = self._running
        if parts.ledger_writer is not None:
            self._driver.post_event(Pause(paused))
        if parts.config.mode_spec.exchanges_models:
            self._driver.post_event(PauseModels(paused))
        return paused

    async def trace_dials(self, addresses: Sequence[str]) -> list[dict[str, Any]]:
        """Trace the dial to each address (`DialTrace`). Raises ConfigError for an invalid request.

        Without addresses, trace the dials to the known join addresses and to the connected peers.
        Connected peers aren't asked for a link: they would take that for this node dialing again,
        and drop the link.
        """
        parts = self._running
        if not addresses:
            known = [*await self._addresses.find()]
            others = {
                peer_text(one.peer): one.addresses[:1] for one in self._driver.snapshot().peers
            }
            told = [
                address for peer in others.keys() - map(_peer_at, known) for address in others[peer]
            ]
            addresses = known + sorted(address for address in told if _peer_at(address) in others)
        addresses = addresses[:ADDRESSES_MAX]
        if not all(isinstance(address, str) for address in addresses):
            raise ConfigError("'diagnose' takes addresses as texts")
        # Heavy, and loaded already where the transport is libp2p.
        from p2pnode.network.libp2p.diagnostic_dial import DialIdentity, diagnose_dials

        swarm = swarm_digest(parts.config.swarm)
        schema = parts.ready.schema_digest
        identity = DialIdentity(
            parts.disk.store.seed, swarm, schema, parts.access, bounds=parts.config.bounds
        )
        linked = [
            address
            for address in addresses
            if _peer_at(address) in map(peer_text, self._driver.links)
        ]
        free, connected = await asyncio.gather(
            diagnose_dials(identity, [address for address in addresses if address not in linked]),
            diagnose_dials(
                replace(identity, seed=os.urandom(len(identity.seed)), is_linked=True), linked
            ),
        )
        traces = {
            trace.address: trace
            for trace in (*free, *(replace(trace, connected=True) for trace in connected))
        }
        return [traces[address].document() for address in addresses]

    async def export(self, path: Path | str, *, for_me: bool = False) -> None:
        """Write the model as safetensors; the last saved one if the training process is down.

        `for_me`: the shared model fine-tuned on this node's data, or the model that does best on
        its test data.

        Raises ConfigError when that can't be done there, TrainerError.
        """
        parts = self._running
        if not (trouble := parts.trainer.trouble):
            await parts.jobs.save(Path(path), for_me=for_me)
            return
        if for_me:
            raise ConfigError(f"the model can't be fitted to your data now: {trouble}")
        try:
            await asyncio.to_thread(checkpoints.export, self.config.data_dir, Path(path))
        except (OSError, ValueError) as error:
            raise ConfigError(
                f"the model can't be written to {path} ({error}); {trouble}"
            ) from None

    async def checkpoint(self) -> None:
        """Make a checkpoint now. Raises ConfigError, TrainerError, OSError, sqlite3.Error."""
        await self._running.jobs.save()

    async def reports(self) -> AsyncIterator[NodeReport]:
        """Yield a report after each test of the model, until the node stops; a slow reader misses
        the oldest.
        """
        if self.state is not NodeState.STOPPED:
            async for report in self._reports.listen():
                yield report

    def report(self) -> NodeReport:
        """Return the node's current report. Raises RuntimeError while not running."""
        return report_of(self._running, time.monotonic() - self._began)

    def status(self) -> NodeStatus:
        """Return the node's status; after it has stopped, its final status."""
        if self._final_status is not None:
            return self._final_status
        status = collect_status(
            self.config,
            self._driver,
            self._parts,
            task=self._task,
            state=self.state,
            uptime_s=time.monotonic() - self._began,
        )
        self._alert_log.update(status.alerts)  # Any alert that a caller sees is also in the log.
        return status


def _has_model_to_save(parts: Components) -> bool:
    """Return False if the training process is down and nothing was learned since the last
    checkpoint.
    """
    return not parts.trainer.trouble or parts.jobs.progress.unsaved_steps > 0


def _peer_at(address: str) -> str:
    place = parse_dial_target(address)
    return place.peer if place else ""
