"""Create and start the components of a node.

The order is: the data directory; the swarm's keys; the run; the training process; and then the
core, which needs all of these. The transport starts concurrently. If the other members have a say
in the choice of the run, the core goes online first, without a model. A node without a model ends
there. Every started component is registered on the caller's exit stack, so a failure halfway leaves
nothing behind.
"""

import asyncio
import logging
import random
import secrets
import sqlite3
import time
from collections.abc import Awaitable, Callable, Coroutine
from contextlib import AsyncExitStack, suppress
from dataclasses import dataclass, fields, replace
from functools import partial
from pathlib import Path
from typing import Any

from p2pnode.config.config import CUSTOM_LOOP, DEFAULT_TASK, Config
from p2pnode.config.swarm_mode import AUTO, DEFAULT_MODE
from p2pnode.errors import ConfigError, ErrorCode, with_hints
from p2pnode.ipc.errors import TrainerError
from p2pnode.ipc.messages import Ready, TrainerSettings
from p2pnode.monitoring.sinks.recorder import MetricsRecorder
from p2pnode.network.access import key_file
from p2pnode.network.access.joining import all_relays, join_or_create, settle, undo_join
from p2pnode.network.access.offline import note_relays
from p2pnode.network.access.policy import Access, OpenAccess
from p2pnode.network.discovery.interface import NodeContext
from p2pnode.network.discovery.runner import Discovery
from p2pnode.network.discovery.sources import StaticAddresses, enabled_sources
from p2pnode.network.transport import RunOffer, Transport
from p2pnode.node.components import Components, MemberComponents
from p2pnode.node.control import Handler, control_server
from p2pnode.node.driver import CoreDriver
from p2pnode.node.jobs.isolation import is_cut_off
from p2pnode.node.jobs.job_queue import JobQueue
from p2pnode.node.jobs.ledger_jobs import LedgerJobs
from p2pnode.node.jobs.plateau_watch import PlateauWatch, may_be_satisfied
from p2pnode.node.jobs.sample_intake import SampleIntake
from p2pnode.node.join_attempts import join_reach
from p2pnode.node.persistence.access_writer import AccessWriter
from p2pnode.node.persistence.checkpointing import CheckpointWriter
from p2pnode.node.persistence.disk_writer import DiskWriter
from p2pnode.node.persistence.history_writer import HistoryWriter
from p2pnode.node.persistence.learning_log import LearningLog
from p2pnode.node.persistence.ledger_writer import LedgerWriter
from p2pnode.node.persistence.recovery import recover, recover_ledger
from p2pnode.node.startup.core_setup import (
    CorePlan,
    build_core,
    enter_run,
    plan_learning,
    plan_without_model,
)
from p2pnode.node.startup.run_entry import RunEntry, RunRequest, derived_run_id
from p2pnode.node.startup.trainer_setup import (
    check_trainer,
    default_trainer_factory,
    start_trainer,
    trainer_settings,
    trainer_start_error,
)
from p2pnode.node.startup.transport_setup import TransportFactory, start_transport
from p2pnode.node.traffic.active_hours import ActiveHours
from p2pnode.node.traffic.data_cap import DailyDataCap
from p2pnode.node.traffic.uploads import Uploads
from p2pnode.node.trainers.client import TrainerClient
from p2pnode.paths import exists
from p2pnode.protocols.api.events import Admit
from p2pnode.protocols.api.saved_state import SavedState
from p2pnode.protocols.api.settings import swarm_digest
from p2pnode.protocols.core.core import Core
from p2pnode.protocols.modes import LEARNING_MODES
from p2pnode.protocols.rounds.mode import LedgerMode
from p2pnode.protocols.wire.entries import SavedLedger
from p2pnode.protocols.wire.identity import Identity, peer_text
from p2pnode.status.measurements import NodeInfo
from p2pnode.status.network import AccessState
from p2pnode.status.reach import describe_limit, list_endpoints
from p2pnode.storage.blobs import Blobs
from p2pnode.storage.directory import BAN_FILE
from p2pnode.storage.runs import BLOBS, Run, RunState
from p2pnode.storage.store import Store

log = logging.getLogger(__name__)

_Network = tuple[Transport, DailyDataCap]


@dataclass(frozen=True, slots=True, kw_only=True)
class _Services:
    """The components that run before the core exists, and the state that the core starts from."""

    info: NodeInfo
    metrics: MetricsRecorder
    transport: Transport
    data_cap: DailyDataCap
    trainer: TrainerClient
    ready: Ready
    saved_state: SavedState
    ledger: SavedLedger | None  # None in modes without a ledger.


class NodeBuilder:
    """Builds one node. Its config gains the swarm's name, mode and relays on the way.

    Args:
        config: The node's settings.
        task: The task, in the form of `Config.task`.
        transport: Creates the transport. The default is libp2p.
        trainer: Creates the trainer. The default is a `TrainerSupervisor`.
        on_request: Answers the control API while the node holds its data directory.
        addresses: Receives the addresses of the members to dial.
        driver: The driver that will run the core.
        stack: Closes the components, in reverse order.
    """

    _blobs: Blobs  # Once the run is chosen.

    def __init__(
        self,
        config: Config,
        task: str,
        *,
        transport: TransportFactory | None,
        trainer: Callable[[TrainerSettings, Path], TrainerClient] | None,
        on_request: Handler,
        addresses: StaticAddresses,
        driver: CoreDriver,
        stack: AsyncExitStack,
    ) -> None:
        self._config = config
        self._task = task
        self._transport_factory = transport
        self._on_request = on_request
        self._addresses = addresses
        self._driver = driver
        self._stack = stack
        self._is_loop = task == CUSTOM_LOOP
        self._is_mode_open = config.mode == AUTO and not self._is_loop
        self._trainer_factory = trainer or default_trainer_factory(config, task)

    async def build(
        self, request: RunRequest, *, has_model: bool
    ) -> tuple[MemberComponents, RunEntry]:
        """Create and start all components.

        Args:
            request: How to enter a run.
            has_model: Whether the node learns. If so, the result has all `Components`.

        Raises:
            P2PNodeError: The node can't start.
        """
        self._check_open_mode()
        disk = await self._open_disk()
        previous_keyring = key_file.load(disk.store.directory)
        access = self._join_swarm(disk)
        try:
            self._check_not_banned(access.roster.swarm_id)
            mode = access.swarm_mode
            if self._config.base_mode == mode:
                mode = self._config.mode  # Maybe the user's own, which the swarm does not record.
            self._config = replace(self._config, swarm=access.swarm, mode=mode)
            entry = RunEntry(request, self._config, disk=disk, access=access, driver=self._driver)
            if has_model:
                parts = await self._build_learner(disk, access, entry)
                return parts, entry
            network = await self._start_network(disk, access)
            run = derived_run_id(f"statistics\n{self._config.run}")
            return self._assemble_without_model(disk, access, network, entry, run=run), entry
        except BaseException as error:
            undo_join(disk.store, previous_keyring, access)
            if isinstance(error, TrainerError):
                raise trainer_start_error(error) from None
            if isinstance(error, ConfigError) and self._may_lack_task(error):
                raise ConfigError(
                    f"{error.headline}; this node has loaded the built-in task '{DEFAULT_TASK}'",
                    "pass the swarm's task with --task, as in --task my_task.py:make_task",
                    code=error.code,
                    subject="task",
                ) from None
            raise

    def _check_not_banned(self, swarm_id: bytes) -> None:
        """A short script would end before any member has refused it again."""
        path = self._config.data_dir / BAN_FILE
        if exists(path) and path.read_bytes() == swarm_id:
            raise ConfigError(
                "this member is banned from the swarm",
                "ask for a new invitation, and join from a new data directory",
                code=ErrorCode.JOIN_REFUSED,
            )

    def _may_lack_task(self, error: ConfigError) -> bool:
        """The default task stands in for a missing argument."""
        return error.code is ErrorCode.MODEL_MISMATCH and self._task == DEFAULT_TASK

    async def _build_learner(
        self, disk: DiskWriter, access: Access | OpenAccess, entry: RunEntry
    ) -> Components:
        member = None
        async with AsyncExitStack() as starting:
            network = _start_task(self._start_network(disk, access), starting)
            await entry.read_stored()
            # A custom transport can't download initial weights, so its members start alike.
            if not await entry.enter_without_asking(can_ask=self._transport_factory is None):
                member = self._assemble_without_model(disk, access, await network, entry, run=None)
                await self._ask_members(member, entry)
            services = await self._start_services(disk, access, entry, network)
            plan = plan_learning(
                self._config,
                services.info,
                store=disk.store,
                ready=services.ready,
                saved_state=services.saved_state,
                entry=entry,
            )
            entry.on_trainer_ready(services.ready, plan.settings.schema, services.transport)
            if not self._is_loop:  # A loop waits for its partners first.
                await entry.begin()
            elif entry.has_leader and entry.request.min_members > 1:
                # Before the first link, with which the others count this member and go ahead. If
                # a crash made it forget the run, it would wait for them to start that run again.
                await entry.record(RunState.SHARED)
        if member is None:
            online = (services.transport, services.data_cap)
            member = self._assemble_member(disk, access, online, plan)
        else:  # Nothing may be awaited from here until the driver has all components.
            enter_run(member.core, plan, store=disk.store)
        return self._assemble(member, services, run=entry.run)

    async def _ask_members(self, member: MemberComponents, entry: RunEntry) -> None:
        """Go online, and choose the run together with the members that are there."""
        driver = self._driver
        driver.start(member)
        driver.post_early_events()
        driver.spawn(member.discovery.run())
        try:
            await entry.ask_members(member.transport)
        finally:  # Neither a failure nor a crash may lose the way back to them.
            known = driver.snapshot().known
            addresses = member.transport.addresses
            await member.disk.remember(known, driver.links, addresses, is_final=True)

    def _check_open_mode(self) -> None:
        """Refuse a ledger in an open swarm, which has no creator to supply the initial weights.

        A custom transport never downloads initial weights, so its caller must make them equal.
        """
        if not self._config.open or self._transport_factory is not None:
            return
        mode = self._config.swarm_mode()
        if not LEARNING_MODES[mode].exchanges_models:
            raise ConfigError(
                f"mode {mode} needs an invitation, because all members must start from the "
                "creator's weights",
                "turn `open` off",
                "use mode models",
                code=ErrorCode.UNSUITABLE_MODE,
                subject="open",
            )

    async def _open_disk(self) -> DiskWriter:
        disk = await DiskWriter.open(self._config.data_dir)
        self._stack.push_async_callback(disk.close)
        # The socket responds even during startup and shutdown.
        server = control_server(self._config.data_dir, self._on_request)
        await self._stack.enter_async_context(server)
        # Log the store's repairs even if startup fails; the next start won't find the damage.
        self._stack.callback(disk.store.log_warnings)
        return disk

    async def _recover(self, disk: DiskWriter, directory: Path) -> SavedState:
        store = disk.store
        await disk.run(partial(store.open_run, directory))
        blobs = self._blobs = Blobs(directory / BLOBS, self._config.bounds.fetch_bytes_max)
        try:
            saved_state = await asyncio.to_thread(recover, store, blobs, self._config.bounds)
        except OSError as error:
            raise ConfigError(
                f"{blobs.directory} can't be used ({error.strerror})",
                "remove it or choose another data directory",
                code=ErrorCode.UNUSABLE_DATA_DIR,
            ) from None
        self._stack.callback(self._remove_blobs)
        return saved_state

    def _remove_blobs(self) -> None:
        with suppress(OSError):  # The next start tries again.
            self._blobs.clear()

    def _join_swarm(self, disk: DiskWriter) -> Access | OpenAccess:
        """Join or create the swarm. After this, a failed start must call `undo_join`."""
        store = disk.store
        access = join_or_create(self._config, store)
        for address in access.join:
            self._addresses.add(address)
        if isinstance(access, Access):
            self._watch_access(access, disk)
            self._config = replace(self._config, via=all_relays(self._config, access.keyring))
            with suppress(sqlite3.Error):  # Other writes report a failing disk.
                note_relays(store, self._config.via)
            if access.status is AccessState.JOINING:
                _log_joining(access)
        if access.status is AccessState.WAITING:
            log.warning(
                with_hints("this node has lost the swarm's keys", "start it with an invitation")
            )
        return access

    def _watch_access(self, access: Access, disk: DiskWriter) -> None:
        """Notify the core of each peer that proves an invitation, and save changes to `access`."""
        loop = asyncio.get_running_loop()
        on_event = self._driver.on_transport_event
        # The transport calls this from its own thread.
        access.admitted = lambda peer, invite, ticket: loop.call_soon_threadsafe(
            on_event, Admit(peer, invite, ticket, time.time())
        )
        writer = AccessWriter(disk, access, self._driver.spawn)
        self._stack.push_async_callback(writer.settle)

    async def _start_services(
        self,
        disk: DiskWriter,
        access: Access | OpenAccess,
        entry: RunEntry,
        network: Awaitable[_Network],
    ) -> _Services:
        """Start the trainer, and everything else that the core needs while the trainer loads."""
        store = disk.store
        info = replace(_node_info(self._config, store), run=entry.run.directory.name)
        saved_state = await self._recover(disk, entry.run.directory)
        may_choose = self._may_task_choose_mode(access)
        settings = trainer_settings(self._config, self._task, store, may_choose=may_choose)
        is_guest = isinstance(access, Access) and not access.keyring.created
        settings = replace(settings, is_guest=is_guest)
        create = partial(self._trainer_factory, settings, self._blobs.directory)
        async with AsyncExitStack() as starting:
            trainer_start = _start_task(
                start_trainer(create, entry.replace_task_weights, self._stack), starting
            )
            metrics = MetricsRecorder(self._config.metrics, info)
            self._stack.push_async_callback(metrics.stop)
            await metrics.start()
            transport, data_cap = await network
            trainer, ready = await trainer_start
        if may_choose and ready.mode != DEFAULT_MODE:
            self._switch_mode(store, access, ready.mode)
        check_trainer(self._config, ready, is_loop=self._is_loop)
        ledger = await self._load_ledger(disk, entry, trainer, ready)
        return _Services(
            info=info,
            metrics=metrics,
            transport=transport,
            data_cap=data_cap,
            trainer=trainer,
            ready=ready,
            saved_state=replace(saved_state, ledger=ledger or saved_state.ledger),
            ledger=ledger,
        )

    async def _start_network(self, disk: DiskWriter, access: Access | OpenAccess) -> _Network:
        config = self._config
        transport = await start_transport(
            config, disk.store, self._transport_factory, access, self._driver.on_transport_event
        )
        self._stack.push_async_callback(transport.stop)  # In case the next line fails.
        data_cap = DailyDataCap(config.data_cap_bytes, disk, transport, self._driver.post_event)
        self._stack.push_async_callback(data_cap.save)
        self._stack.push_async_callback(transport.stop)  # Before the final count is saved.
        return transport, data_cap

    def _may_task_choose_mode(self, access: Access | OpenAccess) -> bool:
        """Return True unless a setting has chosen the mode, or another member relies on it."""
        is_alone = isinstance(access, Access) and access.is_alone
        return self._is_mode_open and is_alone and access.swarm_mode == DEFAULT_MODE

    def _switch_mode(self, store: Store, access: Access | OpenAccess, mode: str) -> None:
        """Change the mode of a new swarm whose task doesn't support the default mode."""
        self._config = replace(self._config, mode=mode)  # Refuses unused settings.
        if LEARNING_MODES[mode].exchanges_models:
            log.info(
                "this swarm exchanges models, because sparse updates don't support "
                "float64 or complex parameters"
            )
        settle(store, access, mode)

    async def _load_ledger(
        self, disk: DiskWriter, entry: RunEntry, trainer: TrainerClient, ready: Ready
    ) -> SavedLedger | None:
        if self._config.mode_spec.exchanges_models:
            return None
        scope = swarm_digest(self._config.swarm) + ready.schema_digest
        try:
            return await recover_ledger(disk, trainer, scope, is_resumed=entry.is_resumed)
        except ConfigError as error:
            if error.code is ErrorCode.CHECKPOINT_MISMATCH:
                await entry.check_rebuilt_weights()
            raise

    def _assemble_without_model(
        self,
        disk: DiskWriter,
        access: Access | OpenAccess,
        network: _Network,
        entry: RunEntry,
        *,
        run: bytes | None,
    ) -> MemberComponents:
        info = _node_info(self._config, disk.store)
        plan = plan_without_model(self._config, info, run=run, notice=entry.notice)
        member = self._assemble_member(disk, access, network, plan)
        if entry.request.header:
            member.transport.offer = RunOffer(name=entry.notice.name, header=entry.request.header)
        return member

    def _assemble_member(
        self,
        disk: DiskWriter,
        access: Access | OpenAccess,
        network: _Network,
        plan: CorePlan,
    ) -> MemberComponents:
        """Create the core, and the components that find and serve its peers."""
        config = self._config
        store = disk.store
        transport, data_cap = network
        identity = Identity(store.seed)
        rng = random.Random(secrets.randbits(128))
        known_peers = partial(disk.run, store.peers)
        context = NodeContext(config, identity.peer, access.rendezvous, transport, known_peers)
        sources = {"join": self._addresses, **enabled_sources(context)}
        return MemberComponents(
            config=config,
            info=_node_info(config, store),
            identity=identity,
            access=access,
            disk=disk,
            transport=transport,
            data_cap=data_cap,
            discovery=Discovery(sources, self._driver.add_addresses, self._driver.needs_peers, rng),
            core=build_core(plan, store=store, roster=access.roster, transport=transport, rng=rng),
        )

    def _assemble(self, member: MemberComponents, services: _Services, *, run: Run) -> Components:
        """Attach the components that learn."""
        config = self._config
        disk = member.disk
        ready = services.ready
        self._blobs.own(ready.digest, ready.leaves)
        core = member.core
        checkpoints = CheckpointWriter(
            disk,
            schema=ready.schema_digest.hex(),
            core_status=self._driver.snapshot,
            saved_state=lambda: core.saved_state(time.monotonic()),
        )
        jobs = self._training_queue(services, core, checkpoints, run)
        learning_log = LearningLog(
            metric=ready.metric,
            is_share=ready.is_share,
            is_admitted=lambda: member.access.status.is_admitted,
            name_of=self._driver.name_of,
        )
        history = HistoryWriter(services.info, run.directory, learning_log)
        self._stack.push_async_callback(history.write)
        intake = None
        if ready.buffer is not None:
            own_id = peer_text(member.identity.peer)
            intake = SampleIntake(
                config.data_dir,
                ready,
                trainer=services.trainer,
                jobs=jobs,
                members=lambda: len(member.access.roster.members),
                is_cut_off=lambda: is_cut_off(core.status(time.monotonic()), own_id),
            )
            self._stack.push_async_callback(asyncio.to_thread, intake.writer.close)
        elif may_be_satisfied(config, ready):
            jobs.evaluator.plateau_watch = PlateauWatch(config, ready, jobs.shared_steps)
        return Components(
            **{spec.name: getattr(member, spec.name) for spec in fields(member)},
            run=run,
            uploads=Uploads(self._blobs, services.transport, rate=config.rates.upload),
            blobs=self._blobs,
            trainer=services.trainer,
            ready=ready,
            active_hours=ActiveHours(
                config.hours, services.data_cap.set_suspended, jobs.set_suspended
            ),
            jobs=jobs,
            checkpoints=checkpoints,
            metrics=services.metrics,
            history=history,
            intake=intake,
            bursts=intake or jobs.evaluator.plateau_watch,
            ledger_writer=LedgerWriter(disk, disk.store.ledger) if services.ledger else None,
        )

    def _training_queue(
        self, services: _Services, core: Core, checkpoints: CheckpointWriter, run: Run
    ) -> JobQueue:
        ready = services.ready
        ledger_mode = core.mode(LedgerMode)
        ledger_jobs = LedgerJobs(
            services.trainer,
            self._blobs,
            is_private=ready.is_private,
            post_event=self._driver.post_event,
            ledger_checkpoint=services.ledger.ledger_checkpoint if services.ledger else None,
            entries=ledger_mode.entries if ledger_mode else tuple,
            steps=ready.steps,
        )
        return JobQueue(
            self._config,
            services.trainer,
            ready,
            blobs=self._blobs,
            checkpoint_writer=checkpoints,
            post_event=self._driver.post_event,
            snapshot=self._driver.snapshot,
            ledger_jobs=ledger_jobs,
            run_id=run.id,
        )


def _start_task[T](work: Coroutine[Any, Any, T], stack: AsyncExitStack) -> asyncio.Task[T]:
    """Run `work` concurrently, at most until `stack` is closed."""
    task = asyncio.create_task(work)

    async def cancel() -> None:
        task.cancel()
        await asyncio.gather(task, return_exceptions=True)

    stack.push_async_callback(cancel)
    return task


def _log_joining(access: Access) -> None:
    """Log from which networks the invitation works. No dial has failed yet, so don't warn."""
    at = f" at {list_endpoints(access.join)}" if access.join else ""
    limit = describe_limit(join_reach(access))
    log.info("joining swarm '%s'%s%s", access.swarm, at, f"; {limit}" if limit else "")


def _node_info(config: Config, store: Store) -> NodeInfo:
    peer_id = peer_text(Identity(store.seed).peer)
    return NodeInfo(config.name or peer_id[-8:], peer_id, config.swarm, config.data_dir)
