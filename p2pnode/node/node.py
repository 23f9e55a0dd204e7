"""Run a node inside an asyncio program.

`Node` handles startup and shutdown, and is the program's interface to the node. `assembly.py`
creates the components, `driver.py` drives the core, and `shutdown.py` stops them. `StepGate`
decides whether the node trains, and `RunFollower` saves what becomes of its run.

A node prints nothing, installs no signal handlers and has no global state. After startup, a failure
appears in the status and never stops it. It stops by itself only at the end of its run, or before
its first update if its setup is refused.
"""

from __future__ import annotations  # Or `inspect.signature` fails on the type-only imports.

import asyncio
import logging
import math
import os
import time
from collections.abc import AsyncIterator, Callable
from contextlib import AsyncExitStack, suppress
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, Self

from p2pnode.config.config import CUSTOM_LOOP, Config
from p2pnode.errors import (
    ConfigError,
    ErrorCode,
    NodeStartedByImport,
    NotRunning,
    P2PNodeError,
    called_in_fork,
    disputed_labels,
)
from p2pnode.ipc.errors import TrainerError
from p2pnode.ipc.messages import Predict, ReadWeights, TrainerSettings, UseStatistics
from p2pnode.network.access.admin import AccessAdmin
from p2pnode.network.access.inviting import Routes
from p2pnode.network.access.joining import join_addresses
from p2pnode.network.discovery.sources import StaticAddresses
from p2pnode.node import decisions, shutdown
from p2pnode.node.components import Components, MemberComponents
from p2pnode.node.driver import CoreDriver
from p2pnode.node.first_model import FirstModel
from p2pnode.node.reporting.aggregator_log import AggregatorLog
from p2pnode.node.reporting.evaluation_exchange import EvaluationExchange
from p2pnode.node.reporting.reports import (
    ReportStream,
    collect_report,
    has_training,
    history_figures,
    measurements,
)
from p2pnode.node.reporting.status import collect_status, roster_rows
from p2pnode.node.requests import handle_request
from p2pnode.node.run_follower import RunFollower, until_applied
from p2pnode.node.startup.assembly import NodeBuilder
from p2pnode.node.startup.run_entry import RunEntry, RunRequest
from p2pnode.node.startup.transport_setup import TransportFactory
from p2pnode.node.step_gate import StepGate
from p2pnode.node.trainers.client import TrainerClient
from p2pnode.node.trainers.supervisor import is_trainer
from p2pnode.node.weights import (
    ModelVersion,
    Weights,
    decode_outputs,
    decode_weights,
    encode_inputs,
)
from p2pnode.protocols.api.effects import (
    Effect,
    LabelsDisputed,
    PaceChanged,
    SetupChecked,
    StatisticsPooled,
)
from p2pnode.protocols.api.events import BandwidthAllowed, SetupMeasured
from p2pnode.protocols.api.jobs import PooledStatistics, Request
from p2pnode.protocols.api.phases import Phase
from p2pnode.protocols.api.setup import Setup
from p2pnode.protocols.gossip.mode import GossipStatus
from p2pnode.protocols.rounds.status import LedgerStatus
from p2pnode.protocols.wire.identity import peer_text
from p2pnode.status.alerts import Alert, AlertLog
from p2pnode.status.node import NodeReport, NodeState, NodeStatus
from p2pnode.storage.directory import NEW_RUN_HINT, SAMPLES_FILE
from p2pnode.storage.exports import check_suffix
from p2pnode.storage.last_start import save_start_settings
from p2pnode.storage.runs import RunState
from p2pnode.user_code.task_names import TaskOrName, to_task_spec
from p2pnode.user_code.workers import refuse_starting_worker

if TYPE_CHECKING:
    from numpy.typing import ArrayLike, NDArray
    from torch import Tensor

log = logging.getLogger(__name__)

SAVE_CONTACTS_S = 30.0  # Interval for saving the known peers.
ALERT_CHECK_INTERVAL_S = 2.0
REPAIR_SETUP_HINT = "correct it, and start again"


class Node:
    """One member of a swarm. Use it with `async with`, or call `start` and `stop`.

    Synchronous programs use `BackgroundNode`.

    Args:
        config: The node's settings.
        task: Replaces the config's task. Either a module-level function that takes a `Shard`, a
            `functools.partial` of such a function with plain values, or its name.
        transport: Internal. Replaces the libp2p transport in tests.
        trainer: Internal. Replaces the training process in tests.
        on_stop_request: Called when `p2pnode stop` is run. Without it, the node refuses that
            command, but answers other commands as a daemon does. The end of a plan also calls
            this function instead of `Node.stop`.

    Attributes:
        config: The settings. After `start`, they include the swarm's name and mode.
        state: The current `NodeState`.

    Raises:
        ConfigError: `task` cannot be imported by name, for example because it is a lambda.

    Example:
        ```python
        async with Node(Config(swarm="greenhouse"), make_task) as node:
            async for report in node.reports():
                print(report.test_metric)
        ```
    """

    _request = RunRequest()
    _entry: RunEntry  # Once the node has started.
    # These three exist once it has started with a model.
    _first_model: FirstModel
    _gate: StepGate
    _run: RunFollower
    _has_model = True  # Without a model, a node only takes part in membership and statistics.

    def __init__(
        self,
        config: Config,
        task: TaskOrName | None = None,
        *,
        transport: TransportFactory | None = None,
        trainer: Callable[[TrainerSettings, Path], TrainerClient] | None = None,
        on_stop_request: Callable[[], None] | None = None,
    ) -> None:
        self.config = config
        self.state = NodeState.NEW
        self._task = to_task_spec(config.task if task is None else task)
        self._transport_factory = transport
        self._trainer_factory = trainer
        self._addresses = StaticAddresses()  # From the config and from `join`.
        self._stack = AsyncExitStack()
        self._member: MemberComponents | None = None
        self._parts: Components | None = None  # The same object, if the node has a model.
        self._driver = CoreDriver(self._on_effect)
        self._refusal: ConfigError | None = None
        self._failure: P2PNodeError | None = None
        self._evaluations: EvaluationExchange | None = None
        self._on_stop_request = on_stop_request
        self._early_stop: asyncio.Task[None] | None = None
        self._reports = ReportStream()
        self._created_at = time.monotonic()
        self._process_id: int | None = None  # Of the process that has started it.
        self._alert_log = AlertLog(self._on_alert)
        self._aggregator_log = AggregatorLog()
        self._version: ModelVersion | None = None  # It outlasts the components.
        self._final_status: NodeStatus | None = None
        self._has_answered = False  # With the model of this run.
        self._startup: asyncio.Task[None] | None = None
        self._shutdown: asyncio.Task[None] | None = None

    # Startup and shutdown

    async def __aenter__(self) -> Self:
        await self.start()
        return self

    async def __aexit__(self, *error: object) -> None:
        await self.stop()

    async def start(self) -> None:
        """Open the data directory, start the training process, listen, and join the swarm.

        Nothing is left running if this fails, is canceled, or is interrupted by `stop`.

        Raises:
            ConfigError: The settings or the task are unusable, or `start` was already called. To
                restart, create a new node with the same config.
            P2PNodeError: The disk, the network or the training process failed.
            CancelledError: Another task called `stop` meanwhile.
        """
        if is_trainer():
            raise NodeStartedByImport
        refuse_starting_worker("`start`")
        if self.state is not NodeState.NEW:
            raise already_started()
        self.state = NodeState.STARTING
        self._process_id = os.getpid()
        self._startup = asyncio.create_task(self._start_up())
        try:
            await asyncio.wait((self._startup,))
            self._startup.result()
        except BaseException:
            await self.stop()
            raise

    async def _start_up(self) -> None:
        driver = self._driver
        builder = NodeBuilder(
            self.config,
            self._task,
            transport=self._transport_factory,
            trainer=self._trainer_factory,
            on_request=partial(handle_request, self, self._on_stop_request),
            addresses=self._addresses,
            driver=driver,
            stack=self._stack,
        )
        member, self._entry = await builder.build(self._request, has_model=self._has_model)
        self._member = member
        parts = self._parts = member if isinstance(member, Components) else None
        has_asked_members = driver.member is not None
        driver.start(member)
        # Save the settings as given. The data directory has what the swarm decides.
        save_start_settings(replace(self.config, task=self._task))
        self.config = member.config
        self.state = NodeState.RUNNING
        member.disk.store.log_warnings()
        if parts is not None:
            self._start_learning(parts)
        if not has_asked_members:
            driver.spawn(member.discovery.run())
        driver.spawn(driver.reconnect_after_sleep(member.transport))
        driver.post_early_events()
        if parts is not None:
            self._report_setup(parts.ready.setup)
        log.info(
            "node %s of swarm '%s' %s%s and listens on %s",
            self.peer_id,
            self.config.swarm,
            "has no model yet"
            if parts is None
            else f"trains '{parts.run.label}' on {parts.ready.device}",
            "" if member.access.status.is_admitted else ", alone until a member admits it,",
            ", ".join(self.addresses),
        )

    def _start_learning(self, parts: Components) -> None:
        driver = self._driver
        self._version = parts.jobs.progress.version
        self._gate = StepGate(parts.config, parts.jobs.progress, parts.bursts, driver.post_event)
        self._run = RunFollower(parts.config, self._entry, parts.jobs, driver)
        self._first_model = FirstModel(
            lambda: self._running.core.status(time.monotonic()),
            is_expected=self._entry.may_be_stale,
            knows_swarm=bool(self.config.join) or not parts.access.roster.is_open,
        )
        if self._entry.has_final_model:
            parts.jobs.checkpoints.keep_last()
        self._evaluations = EvaluationExchange(
            parts, snapshot=driver.snapshot, post_event=driver.post_event
        )
        parts.jobs.evaluator.on_evaluated = self._on_evaluated
        for work in (
            parts.active_hours.run(),  # First, so that a suspended node starts nothing.
            parts.jobs.run(),
            self._record_first_peer(parts),
            self._watch_for_rollback(),
            parts.data_cap.run(self._limit_bandwidth, self._planned_bytes),
            self._save_contacts_forever(parts),
            self._log_alerts_forever(),
            parts.metrics.run(lambda: measurements(parts, self.report(), driver.errors)),
            parts.history.run(lambda: history_figures(parts, self.report()), self._gate.is_idle),
        ):
            driver.spawn(work)
        if parts.bursts is not None or parts.config.evaluate_only:
            self._gate.update()  # Before the core's first tick.
        if parts.bursts is not None:
            self._follow_bursts()
            driver.spawn(parts.bursts.run(self._follow_bursts))
        if parts.intake is not None:
            driver.spawn(parts.intake.sync_forever())
        if parts.ledger_writer is not None:
            known = driver.snapshot().of(LedgerStatus)
            if known is not None and known.entries:
                log.info("%d entries of %d authors were restored", known.entries, known.authors)
            driver.spawn(parts.ledger_writer.run())

    async def until_started(self, seconds: float) -> None:
        """Wait at most `seconds` for startup to end. Check `state` for the outcome."""
        if self._startup is not None:
            await asyncio.wait((self._startup,), timeout=seconds)

    @property
    def stop_s_max(self) -> float:
        """An upper bound on the seconds that a clean stop would take now."""
        jobs = self._parts.jobs if self._parts else None
        return shutdown.CLOSE_S_MAX + (jobs.settle_s_max + jobs.save_s_max if jobs else 0.0)

    @property
    def saves_at_end(self) -> bool:
        """True if a clean stop now would write a final checkpoint."""
        return (
            self.state is NodeState.RUNNING
            and self._parts is not None
            and shutdown.has_model_to_save(self._parts.jobs, self._parts.trainer)
        )

    async def stop(self) -> None:
        """Leave the swarm, save the model and close everything.

        This takes at most five seconds, or a few times the duration of the last checkpoint. Every
        caller waits for the end. A cancellation is delayed until then, so that nothing is left
        behind. Before `start`, and on a stopped node, this does nothing.

        Raises:
            ConfigError: The node has stopped by itself, because its learning rate or the scale of
                its inputs differs tenfold from the run's, or a class has another label. Methods
                that need a running node then raise the same error, with the code `SETUP_MISMATCH`.
                It also stops with that code if its labels contradict another member's.
            P2PNodeError: A planned run has ended, but its final model could not be saved.
        """
        await self._wind_down()
        self._check_not_refused()
        if self._failure is not None:
            raise self._failure

    async def _wind_down(self) -> None:
        if self.state in (NodeState.STARTING, NodeState.RUNNING):
            self._shutdown = asyncio.create_task(
                self._shut_down() if self.state is NodeState.RUNNING else self._abort_startup()
            )
            self.state = NodeState.STOPPING
        if self._shutdown is None:
            return
        try:
            await asyncio.wait((self._shutdown,))
        except asyncio.CancelledError:
            await asyncio.wait((self._shutdown,))
            raise
        self._shutdown.result()

    async def _abort_startup(self) -> None:
        """Cancel startup, and close what it has opened."""
        assert self._startup is not None, "it was starting"
        if not self._startup.cancelling():  # A second cancellation would interrupt its cleanup.
            self._startup.cancel()
        await asyncio.wait((self._startup,))
        await self._close()

    async def _shut_down(self) -> None:
        try:
            await (
                shutdown.close_links(self._driver)
                if self._parts is None
                else self._leave_swarm(self._parts)
            )
        finally:
            self._final_status = replace(self.status(), state=NodeState.STOPPED)
            self._alert_log.log_final(filter(shutdown.is_lost_write, self._final_status.alerts))
            self._member = None
            self._parts = None
            await self._close()

    async def _close(self) -> None:
        try:
            await self._driver.close()
        finally:
            if self._version is not None:
                self._version.close()
            try:
                await self._stack.aclose()
            finally:
                self.state = NodeState.STOPPED
                self._reports.publish(None)

    async def _leave_swarm(self, parts: Components) -> None:
        await self._save_contacts(parts, is_final=True)
        settled = await parts.jobs.finish()
        deadline = time.monotonic() + parts.jobs.save_s_max
        if self._refusal is None:  # Before `Leave`, after which the core has no jobs.
            await self._save_final_checkpoint(parts, settled)
            if settled and self._task != CUSTOM_LOOP and parts.ledger_writer is not None:
                spare_s = max(0.0, deadline - time.monotonic())
                await shutdown.log_lack_of_progress(parts.trainer, spare_s)
        elif not self._entry.is_resumed:  # The next start must not continue from its steps.
            with suppress(TimeoutError):
                async with asyncio.timeout(parts.jobs.save_s_max):
                    await self._entry.record(RunState.JOINING)
        await shutdown.close_links(self._driver)
        if parts.ledger_writer is not None:
            await shutdown.settle_ledger(parts.ledger_writer, max(0.0, deadline - time.monotonic()))

    async def _save_final_checkpoint(self, parts: Components, settled: bool) -> None:
        """A subclass may save more."""
        await shutdown.save_final_checkpoint(parts.jobs, parts.trainer, settled=settled)

    # Background work

    async def _log_alerts_forever(self) -> None:
        """Check the alerts even after an error, because most failures are logged only here."""
        is_failing = False
        while True:
            await asyncio.sleep(ALERT_CHECK_INTERVAL_S)
            try:
                self._check_alerts()
            except Exception as error:
                if not is_failing:
                    self._driver.record_error("the alerts can't be checked", error)
                is_failing = True
            else:
                is_failing = False

    def _check_alerts(self) -> None:
        self.status()

    def _on_alert(self, alert: Alert) -> None:
        """Let a subclass show an alert that has just been logged."""

    async def _record_first_peer(self, parts: Components) -> None:
        """Save at once what a member needs to return to its partners after a crash."""
        await self._driver.has_had_peer.wait()
        await self._entry.record(RunState.SHARED)
        await self._save_contacts(parts)

    async def _watch_for_rollback(self) -> None:
        await self._entry.until_rolled_back()
        self._check_alerts()

    async def _save_contacts_forever(self, parts: Components) -> None:
        while True:
            await asyncio.sleep(SAVE_CONTACTS_S)
            await self._save_contacts(parts)

    async def _save_contacts(self, parts: Components, *, is_final: bool = False) -> None:
        await parts.disk.remember(
            self._driver.snapshot().known, self._driver.links, self.addresses, is_final=is_final
        )

    def _on_evaluated(self) -> None:
        parts = self._running
        report = self.report()
        assert self._evaluations is not None, "it is created before the first job"
        figures = history_figures(parts, report)
        self._evaluations.on_evaluated(figures["age"])
        self._reports.publish(report)
        parts.metrics.model_tested()
        parts.history.record_evaluation(figures, parts.jobs.progress.spent_s)

    def _report_setup(self, setup: Setup | None) -> None:
        if setup is not None and self.config.mode == "sparse":
            self._driver.post_event(SetupMeasured(setup))

    def _check_not_refused(self) -> None:
        if self._refusal is not None:
            raise self._not_running()

    def _on_effect(self, effect: Effect) -> None:
        match effect:
            case PaceChanged(pace):
                if pace.phase is Phase.OVER and self._run.pace.phase is not Phase.OVER:
                    self._driver.spawn(self._end_run())
                self._run.follow(pace)
            case StatisticsPooled(statistics):
                self._driver.spawn(self._use_statistics(self._running, statistics))
            case SetupChecked(difference) if difference:
                opt_out = "set sparse.check_setup = false"
                repair = REPAIR_SETUP_HINT
                if self._running.intake is not None:
                    samples = self.config.data_dir / SAMPLES_FILE
                    repair += f", without {samples} if the stored samples are wrong"
                self._refusal = setup_mismatch(difference, repair=repair, opt_out=opt_out)
                self._stop_early()
            case LabelsDisputed():
                self._failure = disputed_labels("set sparse.check_labels = false")
                self._stop_early()

    async def _use_statistics(self, parts: Components, statistics: PooledStatistics) -> None:
        """A trainer that restarts has those of its checkpoint, until they change again."""
        with suppress(TrainerError):
            await parts.trainer.ask(UseStatistics(statistics))
            parts.jobs.progress.metrics.record_change()
            parts.jobs.progress.version.advance()

    async def _end_run(self) -> None:
        """Save the final model, and stop unless this node has a further use for it."""
        try:
            await self._run.save_final_model(self.checkpoint)
        except P2PNodeError as error:
            self._failure = error
            self._stop_early()
            return
        if self.config.evaluate_only or self.config.serve:
            return  # Members that were offline can still get the end and the model here.
        if self._on_stop_request is None and not self.config.steps:
            return  # The program that embeds this node may go on predicting.
        self._stop_early()

    def _stop_early(self) -> None:
        if self._on_stop_request is not None:
            self._on_stop_request()
        else:  # Not spawned through the driver, because stopping waits for its tasks.
            self._early_stop = asyncio.create_task(self._wind_down())

    @property
    def gossip(self) -> GossipStatus:
        """The state of a mode that exchanges models, such as the merges left at the end."""
        return self._driver.snapshot().of(GossipStatus) or GossipStatus()

    @property
    def is_forked(self) -> bool:
        """True in a process that was forked after `start`, and so can't use this node."""
        return self._process_id not in (None, os.getpid())

    @property
    def _running(self) -> Components:
        if self.is_forked:
            raise used_in_fork()
        parts = self._parts  # Read once, because any thread may call `add_sample`.
        if parts is None:
            raise self._not_running()
        return parts

    def _check_running(self) -> None:
        _ = self._running

    @property
    def _joined(self) -> MemberComponents:
        if self._member is None:
            raise self._not_running()
        return self._member

    def _not_running(self) -> P2PNodeError:
        return self._refusal.with_traceback(None) if self._refusal else not_running(self.state)

    def _check_not_stopped(self) -> None:
        if self.state in (NodeState.STOPPING, NodeState.STOPPED):
            raise self._not_running()

    # Public API

    @property
    def peer_id(self) -> str:
        """The node's libp2p peer id, `12D3KooW…`.

        Raises:
            NotRunning: The node is not running.
        """
        return peer_text(self._joined.identity.peer)

    @property
    def addresses(self) -> tuple[str, ...]:
        """The multiaddrs, with peer id, at which others can dial this node while it is running."""
        return self._member.transport.addresses if self._member else ()

    async def join(self, address: str) -> None:
        """Dial a member now, and again whenever the node lacks peers.

        Args:
            address: The member's multiaddr, or an invitation to this node's swarm.

        Raises:
            ConfigError: `address` is invalid.
            NotRunning: The node has stopped.
        """
        self._check_not_stopped()
        addresses = join_addresses(address, self._member.access if self._member else None)
        for resolved in addresses:
            self._addresses.add(resolved)
        self._driver.add_addresses(addresses)

    @property
    def roster(self) -> list[dict[str, Any]]:
        """The members, in order of admission. Empty unless the node is running."""
        return roster_rows(self._parts, self._driver.snapshot()) if self._parts else []

    @property
    def admission(self) -> AccessAdmin:
        """Invites and bans members.

        Raises:
            NotRunning: The node is not running.
        """
        parts = self._driver.member or self._joined  # It may still be choosing a run.
        core = self._driver.snapshot()
        return AccessAdmin(
            parts.access,
            Routes(parts.transport.addresses, parts.config.via, core.known),
            self._driver.post_event,
            is_connected=bool(core.active_count or core.visitors),
            is_banned=self._driver.is_banned(core),
            check_running=self._check_not_stopped,
        )

    def _limit_bandwidth(self, capped_bytes_per_s: float) -> None:
        """Pass the lowest of the data cap's rate and the rate limits to a ledger mode."""
        if not self.config.mode_spec.exchanges_models:
            rates = self.config.rates
            lowest = min(capped_bytes_per_s, rates.upload or math.inf, rates.download or math.inf)
            self._driver.post_event(BandwidthAllowed(lowest))

    def _planned_bytes(self) -> int:
        ledger = self.status().ledger
        return ledger.planned_bytes if ledger else 0

    def pause(self, paused: bool) -> bool:
        """Pause or resume training and new exchanges.

        Args:
            paused: True to pause, False to resume.

        Returns:
            The value of `paused`.

        Raises:
            NotRunning: The node is not running.
        """
        self._check_running()
        self._gate.pause(paused)
        return paused

    def proceed(self) -> list[str]:
        """Go on without the members for which this member of a planned run is waiting.

        They are not banned, and take part again when they return. A script that waits at step 0
        for the others to start over resumes its run instead.

        Returns:
            Their names. Members that have never come have none.

        Raises:
            ConfigError: This member is not waiting for anybody.
            NotRunning: The node is not running.
        """
        if decisions.proceed_while_joining(self._driver.join_attempts):
            return []
        return decisions.proceed(self._running, self._driver)

    def accept_change(self) -> bool:
        """Declare that this node's data have truly changed, and that its sensor is not broken.

        A node drops rounds whose steps have suddenly become far longer (alert `rounds-dropped`),
        or whose labels are outvoted (`labels-differ`). It keeps its last good model while the
        shared model is worse (`model-kept`), and the model from before a member stayed away
        (`member-absent`).

        After this call, it publishes its next rounds, and serves the shared model. Absent members
        count as gone for good. If its data are wrong after all, that damages everyone's model.

        Returns:
            False if the node was neither dropping rounds nor keeping an earlier model.

        Raises:
            ConfigError: The mode is not `sparse`, or the node is paused.
            NotRunning: The node is not running.
        """
        return decisions.accept_change(self._running, self._driver)

    def finish(self, *, force: bool = False) -> bool:
        """End an open-ended run for all members.

        All end with one model, except in `models` mode, where they merge until they nearly agree.
        Daemons then stop. Embedded nodes stop training, and keep serving their model. A member that
        is offline gets the end from any member that it meets later.

        Args:
            force: End the run even if this node is cut off from the other members. They then
                discard what they have learned since their last contact with it.

        Returns:
            True once this node has its final model. Call this again to find out.

        Raises:
            ConfigError: This member is not the swarm's creator, is cut off or outside its active
                hours, or the run is planned.
            NotRunning: The node is not running.
        """
        decisions.end_run(self._running, self._driver, self._run.pace, force=force)
        if self._task == CUSTOM_LOOP:  # The loop saves its own model.
            return self._run.pace.phase is Phase.OVER
        return self._run.has_final_model

    def _follow_bursts(self) -> None:
        if (intake := self._running.intake) is not None:
            self._report_setup(intake.setup)
        self._gate.follow_bursts()

    def add_sample(self, inputs: ArrayLike | Tensor, target: ArrayLike | Tensor) -> None:
        """Add a sample to the task's `SampleBuffer`. Any thread may call this.

        It copies the sample into a file, and waits neither for the disk nor for training. The
        sample survives a crash at once, and a power cut after 30 seconds or after `checkpoint`.

        Args:
            inputs: A tensor, an array or numbers, with the shape of the buffer's example.
            target: The same for the target. Both are converted to the example's dtype, except that
                a float never becomes an integer.

        Raises:
            ConfigError: The task has no buffer, or the sample has a wrong shape or dtype, a value
                that is not finite, or a label for which the model has no output.
            DiskError: The sample can't be written.
            NotRunning: The node is not running.
        """
        intake = self._running.intake
        if intake is None:
            raise ConfigError(
                "add_sample requires a task whose train_data is a SampleBuffer's `train` attribute",
                code=ErrorCode.INVALID_TASK,
                subject="train_data",
            )
        intake.add(inputs, target)

    @property
    def weights_version(self) -> int:
        """The `Weights.version` of the current model, or 0 until that has been restored."""
        if self.is_forked:
            raise used_in_fork()
        return 0 if self._version is None else self._version.number

    @property
    def is_trained(self) -> bool:
        """False while `predict` would answer with the run's initial weights.

        Raises:
            NotRunning: The node is not running.
        """
        has_previous = bool(self._running.jobs.progress.previous_run)
        return has_previous or has_training(self._driver.snapshot())

    async def weights(self, *, newer_than: int = 0) -> Weights:
        """Return a copy of the shared model's weights, without writing a file.

        This waits for the training process to finish its current job, usually within a second.
        Like `predict`, it first waits for the swarm's model.

        Args:
            newer_than: Wait until the model has a higher `Weights.version` than this.

        Returns:
            The `state_dict` as NumPy arrays, with its version.

        Raises:
            ConfigError: The model is larger than about 500 MB, or belongs to a training loop.
            NotRunning: The node is not running, or stops meanwhile.
            TrainerError: The training process keeps failing.
        """
        data = await self._read_model(ReadWeights(), newer_than=newer_than)
        # Jobs are answered in order, so the version counts exactly those before this request.
        return await asyncio.to_thread(decode_weights, data, self.weights_version)

    async def predict(self, inputs: ArrayLike | Tensor) -> NDArray[Any]:
        """Run the shared model in the training process.

        In `sparse` mode, this waits for the current training step, and otherwise for the current
        round. It also waits for an evaluation or a checkpoint that is under way. A node that is new
        to a run first waits for the swarm's model, and logs a warning if that is not on its way.
        After a change of the architecture, the earlier run's model answers until the new one is
        better. `is_trained` tells whether an answer would come from untrained weights.

        Args:
            inputs: One sample as the model takes it, or a batch of shape (samples, ...).

        Returns:
            The model's outputs in evaluation mode, such as logits. They have a batch dimension only
            if `inputs` has one.

        Raises:
            ConfigError: The inputs have a wrong shape or invalid values, or the model does not map
                one tensor to one tensor.
            TrainerError: The training process is restarting, with the code `TRAINER_RESTARTING`.
                `add_sample` still works meanwhile.
            NotRunning: The node is not running, or stops meanwhile.
        """
        return decode_outputs(await self._read_model(Predict(encode_inputs(inputs))))

    async def _read_model(self, request: Request[bytes], *, newer_than: int = 0) -> bytes:
        parts = self._running
        if self._task == CUSTOM_LOOP:
            raise ConfigError(
                "a custom training loop holds its own weights",
                "use Swarm.shared",
                code=ErrorCode.INVALID_REQUEST,
            )
        await parts.jobs.progress.version.wait_beyond(newer_than)
        if not (isinstance(request, Predict) and parts.jobs.progress.previous_run):
            await self._first_model.wait()
            self._has_answered = True
        try:
            return await parts.trainer.ask(request)
        except TrainerError:
            if self.state is NodeState.RUNNING:
                raise
            raise self._not_running() from None

    async def weight_updates(self) -> AsyncIterator[Weights]:
        """Follow the shared model until the node stops.

        Yields:
            The current weights, then each newer version. A slow reader skips versions.

        Raises:
            ConfigError: The model is larger than about 500 MB, or belongs to a training loop.
            NotRunning: The node is not running when the iteration begins.
            TrainerError: The training process keeps failing.

        Example:
            ```python
            async for weights in node.weight_updates():
                model.load_state_dict(weights.to_torch())
            ```
        """
        if self._parts is None:
            raise self._not_running()
        version = 0
        with suppress(NotRunning):
            while True:
                weights = await self.weights(newer_than=version)
                version = weights.version
                yield weights

    async def export(self, path: Path | str) -> None:
        """Write the model as safetensors. If the training process is down, use the last checkpoint.

        Args:
            path: The file to write.

        Raises:
            ConfigError: `path` can't be written, or has the suffix of another format.
            TrainerError: The training process failed.
            NotRunning: The node is not running.
        """
        parts = self._running
        check_suffix(Path(path))
        if not (trouble := parts.trainer.trouble):
            await until_applied(self._driver)
            await self._running.jobs.save(Path(path))
            return
        try:
            await asyncio.to_thread(parts.run.export, path)
        except (OSError, ValueError) as error:
            raise ConfigError(
                f"the model can't be written to {path} ({error})",
                trouble,
                code=ErrorCode.UNWRITABLE_FILE,
                subject=str(path),
            ) from None

    async def checkpoint(self) -> None:
        """Write a checkpoint to the data directory now.

        Raises:
            DiskError: The checkpoint cannot be written. `OSError` and `sqlite3.Error` are also
                possible.
            TrainerError: The training process failed.
            NotRunning: The node is not running.
        """
        parts = self._running
        await parts.jobs.save()
        if parts.ledger_writer is not None:
            await parts.ledger_writer.settle()
        if parts.intake is not None:
            await asyncio.to_thread(parts.intake.writer.sync)

    async def reports(self) -> AsyncIterator[NodeReport]:
        """Follow the training progress until the node stops.

        Yields:
            A report after each evaluation. A slow reader skips reports.
        """
        if self.state is not NodeState.STOPPED:
            async for report in self._reports.listen():
                yield report
        self._check_not_refused()

    def report(self) -> NodeReport:
        """Summarize the training progress.

        Returns:
            The current counters, and the results of the latest evaluation.

        Raises:
            NotRunning: The node is not running.
        """
        return collect_report(self._running, time.monotonic() - self._created_at)

    def status(self) -> NodeStatus:
        """Collect the node's full status.

        Returns:
            The record that `p2pnode status` displays. After `stop`, the final status.
        """
        if self._final_status is not None:
            return self._final_status
        status = collect_status(
            self.config,
            self._driver,
            self._parts,
            task=self._task,
            state=self.state,
            uptime_s=time.monotonic() - self._created_at,
            evaluations=self._evaluations,
            notice=self._entry.notice if self._parts else None,
            is_rolled_back=self._parts is not None and self._entry.is_rolled_back,
            has_answered=self._has_answered,
        )
        # Any alert that a caller sees is also in the log. A shutdown logs its own failures.
        if self.state is not NodeState.STOPPING:
            self._alert_log.update(status.alerts)
            self._aggregator_log.update(status)
        return status


def already_started() -> ConfigError:
    """Return the error for a second call of `start`."""
    return ConfigError(
        "a node can be started only once, either by start() or by `with`",
        "to restart it, create a new node with the same config",
        code=ErrorCode.MISPLACED_CALL,
        subject="start",
    )


def used_in_fork() -> ConfigError:
    """Return the error for a call while `Node.is_forked`."""
    return called_in_fork(
        "the node was used",
        "use threads, or send the data to the process that has started the node",
        "or start a node in each process after the fork, with a data directory of its own",
    )


def not_running(state: NodeState) -> NotRunning:
    """Return the error for a call that a node in `state` has refused."""
    if state in (NodeState.NEW, NodeState.STARTING):
        return NotRunning(
            "the node has not started yet", "wait for start() to return", "use `with`"
        )
    if state is NodeState.RUNNING:
        return NotRunning("the node has no model yet, because its swarm is collecting statistics")
    return NotRunning(
        "the node has stopped", "create a new node with the same config, and start it"
    )


def setup_mismatch(
    difference: str, *, opt_out: str, repair: str = REPAIR_SETUP_HINT
) -> ConfigError:
    """Return the error for a `SetupChecked` with a difference."""
    return ConfigError(
        f"this member's {difference}, and such a difference can ruin the shared model",
        repair,
        f"if the run's value is wrong, correct that, and have all members {NEW_RUN_HINT}",
        f"if the difference is intended, {opt_out}",
        code=ErrorCode.SETUP_MISMATCH,
        subject="sparse.check_setup",
    )
