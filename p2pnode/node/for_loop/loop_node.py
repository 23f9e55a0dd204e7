"""The node of a training loop, which answers the loop's calls."""

import asyncio
import math
import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import Any

from p2pnode.errors import ConfigError, DiskError, P2PNodeError, with_hints
from p2pnode.ipc.calls import (
    ApplyArrived,
    AwaitRefit,
    AwaitUpdates,
    Banned,
    CallMean,
    CheckSetup,
    CreateInvitation,
    DeclareChange,
    FinishUpdates,
    NodeEvent,
    NodeStarted,
    Notice,
    Publish,
    ReadProgress,
    ReadStatistics,
    ReadStatus,
    ReportEvaluation,
    ReportSteps,
    SaveCheckpoint,
    SaveProgress,
    ShareGradient,
    ShareStatistics,
    StartNode,
    StateDigest,
    StatisticsRecords,
    StopNode,
)
from p2pnode.ipc.codec import encode_frame
from p2pnode.network.access.policy import Access
from p2pnode.node.components import Components
from p2pnode.node.driver import RefusedLink
from p2pnode.node.for_loop.alert_reporter import AlertReporter
from p2pnode.node.for_loop.catch_up import CatchUp
from p2pnode.node.node import Node, not_running, setup_mismatch
from p2pnode.node.persistence.disk_writer import DISK_ERRORS
from p2pnode.node.run_follower import until_applied
from p2pnode.node.startup.run_entry import RunRequest
from p2pnode.node.trainers.attached import AttachedLoop, LoopChannel
from p2pnode.protocols.api.effects import (
    Effect,
    GradientsGathered,
    MeanReturned,
    PaceChanged,
    RecipientsAdded,
    RefitSettled,
    SetupChecked,
    TermsChanged,
)
from p2pnode.protocols.api.events import (
    Activity,
    DigestStated,
    Finish,
    GradientComputed,
    LoopAdvanced,
    MeanCalled,
    PublishStatistics,
    RefitWanted,
    SetupMeasured,
)
from p2pnode.protocols.api.jobs import Request, Terms
from p2pnode.protocols.api.phases import EndReason
from p2pnode.protocols.records.statistics_mode import StatisticsStatus
from p2pnode.protocols.rounds.mode import LedgerMode
from p2pnode.protocols.wire.quoting import quote
from p2pnode.status.alerts import Alert, AlertCode
from p2pnode.status.node import NodeState, RefusalKind
from p2pnode.status.progress import SwarmProgress, collect_progress
from p2pnode.storage.directory import BAN_FILE, LOG_FILE
from p2pnode.storage.durable import write_atomically
from p2pnode.storage.runs import RunState

BAN_DOUBT_S = 30.0  # For a link to a member that knows of no ban.
RUN_WAS_ENDED = Notice(
    "warning: the swarm's creator has ended the run, so your further steps don't count",
    ("end the training, so that the swarm closes and loads the final model",),
)


class LoopNode(Node):
    """A `Node` whose trainer and whose owner is the loop at the other end of `channel`.

    Args:
        start: The loop's first call.
        channel: Leads to the loop.
        stop: Makes the process stop this node and exit.
    """

    def __init__(self, start: StartNode, channel: LoopChannel, stop: Callable[[], None]) -> None:
        trainer = partial(AttachedLoop, channel=channel)
        super().__init__(start.config, trainer=trainer, on_stop_request=stop)
        log_path = start.config.data_dir / LOG_FILE
        self.reporter = AlertReporter(self._send, log_path, self._has_peer_finished)
        self._has_model = start.has_model
        self._channel = channel
        self._stop = stop
        self._terms = Terms(first=0, count=0)
        self._mean: asyncio.Future[MeanReturned] | None = None
        self._gathered: asyncio.Future[GradientsGathered] | None = None
        self._setup_checked = asyncio.Event()
        self._refit_settled = asyncio.Event()
        self._linked_at = time.monotonic()  # When it last had a peer.
        self._refused_since = math.inf  # By the creator, since then.
        self._expects_peers = False  # `join` reports its own waits.
        self._request = RunRequest(
            continue_finished=start.continue_finished,
            min_members=start.min_members,
            timeout_s=start.timeout_s,
            resume_step=start.resume_step,
            is_next_trial=start.is_next_trial,
            covers_plan=start.covers_plan,
            header=start.header,
            gradient_terms=start.gradient_terms,
            gradient_bytes=start.gradient_bytes,
            notify=lambda text, *hints: self._send(Notice(text, hints)),
            ask_loop=channel.exchange,
        )

    def describe_start(self) -> NodeStarted:
        """Answer `StartNode`."""
        access = self._joined.access
        members = len(access.roster.members) if isinstance(access, Access) else None
        if self._parts is None:
            return NodeStarted(members=members)
        entry = self._entry
        return NodeStarted(
            members=members,
            peer_id=self.peer_id,
            run=entry.run,
            is_resumed=entry.is_resumed,
            last_plan=entry.last_plan,
            is_finished=entry.has_final_model,
        )

    async def answer(self, call: Request[Any]) -> Any:
        """Carry out any call except `StartNode`, and return the result that it declares."""
        match call:
            case StopNode():
                self._expects_peers = False
                self._stop()
                self.reporter.on_status(self.status())
            case ReadStatus():
                return self.status()
            case _ if self.state is not NodeState.RUNNING:
                raise not_running(self.state)
            case DeclareChange():
                return self.accept_change()
            case AwaitUpdates():
                await self._await_updates()
            case ApplyArrived():
                await until_applied(self._driver)
                self._check_running()
            case AwaitRefit():
                self._refit_settled.clear()
                self._driver.post_event(RefitWanted())
                await self._refit_settled.wait()
            case ReadProgress():
                return self._progress()
            case ReportSteps(steps, published_steps, is_joining):
                self._driver.post_event(LoopAdvanced(steps, published_steps))
                if self._gate.awaits_weights and not is_joining:
                    self._gate.wait_for_weights(False)
            case Publish(terms, result):
                self._running.jobs.on_published(terms, result)
            case CheckSetup(setup, may_wait):
                self._driver.post_event(SetupMeasured(setup, may_wait))
                await self._setup_checked.wait()
                self._check_not_refused()
            case CallMean(layout, weight, values):
                return await self._call_members(MeanCalled(layout, weight, values))
            case StateDigest(layout, digest):
                return await self._call_members(DigestStated(layout, digest))
            case ShareGradient():
                return await self._share_gradient(call)
            case FinishUpdates(will_resume):
                self._expects_peers = False
                self._driver.post_event(Finish(will_resume))
            case SaveCheckpoint():
                await self.checkpoint()
            case SaveProgress(has_local_state):
                await self._save_progress(self._running, has_local_state=has_local_state)
            case CreateInvitation():
                return self.admission.invite()
            case ShareStatistics(statistics):
                if self._parts is None or not self._parts.ready.is_private:
                    event = PublishStatistics(statistics.encode(), time.time())
                    self._driver.post_event(event)
            case ReadStatistics():
                known = self._driver.snapshot().of(StatisticsStatus)
                assert known is not None, "every node runs this mode"
                assert self._member is not None
                peer = self._member.identity.peer
                return StatisticsRecords(records=known.records, local_peer=peer)
            case ReportEvaluation(evaluation):
                self._running.jobs.evaluator.on_reported(evaluation)
        return None

    async def stop(self) -> None:
        """See `Node.stop`. The loop has received a refusal already."""
        await self._wind_down()

    def _send(self, event: NodeEvent) -> None:
        self._channel.send(encode_frame(["event", type(event).__name__, event]))

    def _send_terms(self, terms: Terms) -> None:
        self._terms = terms
        if self._parts is not None and self._parts.active_hours.suspended:
            terms = replace(terms, count=0, is_finishing=False)
        self._send(TermsChanged(terms))

    def _on_effect(self, effect: Effect) -> None:
        match effect:
            case TermsChanged(terms):
                self._send_terms(terms)
            case PaceChanged(pace):
                if pace.end_reason is EndReason.CREATOR and not self._run.pace.has_stopped:
                    self._send(RUN_WAS_ENDED)
                self._run.follow(pace)
                self._send(effect)
            case MeanReturned() if self._mean is not None and not self._mean.done():
                self._mean.set_result(effect)
            case GradientsGathered() if self._gathered is not None and not self._gathered.done():
                self._gathered.set_result(effect)
            case RefitSettled():
                self._refit_settled.set()
            case RecipientsAdded(names):
                self._send(Notice(f"sending gradients to {', '.join(map(quote, names))}"))
            case SetupChecked(difference):
                if difference:  # The loop stops a refused node.
                    self._refusal = setup_mismatch(
                        difference, opt_out='pass config={"sparse.check_setup": False}'
                    )
                self._setup_checked.set()

    def _on_alert(self, alert: Alert) -> None:
        if alert.code is AlertCode.LINK_REFUSED and self._driver.has_raised_refusal:
            return  # The script gets it as an error.
        self.reporter.on_alert(alert, expects_peers=self._expects_peers)

    def _check_alerts(self) -> None:
        if self.state is NodeState.RUNNING:
            self._send_terms(self._terms)  # The active hours may have begun or ended.
            self.reporter.on_status(self.status())
            self._stop_if_banned()

    def _stop_if_banned(self) -> None:
        """A script would wait forever, or take its own model for the swarm's."""
        roster = self._running.access.roster
        if self._driver.snapshot().active_count or roster.creator == self._running.identity.peer:
            self._linked_at = time.monotonic()
            self._refused_since = math.inf
            return
        for peer, refusal in self._driver.refusals.items():
            if self._proves_ban(refusal, by_creator=peer == roster.creator):
                line = f"this member is banned from the swarm, and {refusal.name} has refused it"
                if refusal.kind is RefusalKind.BANNED and peer == roster.creator:
                    with suppress(OSError):  # The next start then takes longer to find out.
                        write_atomically(self.config.data_dir / BAN_FILE, roster.swarm_id)
                self._send(Banned(with_hints(line, *refusal.hints)))
                self._stop()
                return

    def _proves_ban(self, refusal: RefusedLink, *, by_creator: bool) -> bool:
        """Judge a refusal of a node that has no peer."""
        linked_at = self._linked_at
        if refusal.kind is RefusalKind.NOT_ADMITTED and by_creator and refusal.at > linked_at:
            # After a restart, that is all that a banned node learns. The creator knows all members,
            # but one that stops during the handshake seems to refuse too, once.
            self._refused_since = min(self._refused_since, refusal.at)
            return refusal.at > self._refused_since + BAN_DOUBT_S
        if refusal.kind is not RefusalKind.BANNED:
            return False
        if by_creator:
            return True
        # Any member can claim a ban, so no other must have worked with this node since.
        return refusal.at > linked_at - BAN_DOUBT_S and time.monotonic() > linked_at + BAN_DOUBT_S

    def _progress(self) -> SwarmProgress:
        parts = self._parts
        is_paused = parts is not None and (
            parts.jobs.progress.is_paused or parts.active_hours.suspended
        )
        return collect_progress(self._driver.snapshot(), self.peer_id, is_paused=is_paused)

    def _has_peer_finished(self) -> bool:
        return any(member.activity is Activity.FINISHED for member in self._progress().members)

    async def _call_members(self, event: MeanCalled | DigestStated) -> MeanReturned:
        self._mean = asyncio.get_running_loop().create_future()
        self._driver.post_event(event)
        return await self._mean

    async def _share_gradient(self, call: ShareGradient) -> GradientsGathered:
        self._driver.post_event(LoopAdvanced(call.step))
        self._gathered = asyncio.get_running_loop().create_future()
        self._driver.post_event(GradientComputed(call.step, call.data, call.compute_ms))
        return await self._gathered

    async def _await_updates(self) -> None:
        entry = self._entry
        catch_up = CatchUp(self._driver, entry, self.config, self.peer_id)
        try:
            await catch_up.wait_for_members()
            expects_peers = entry.may_have_peers or self._driver.snapshot().active_count
            if entry.has_leader or expects_peers:
                await catch_up.wait_for_updates()
                await catch_up.wait_for_plans()
        except ConfigError:
            if not entry.is_resumed:  # It must not be resumed without the peers' updates.
                await entry.record(RunState.JOINING)
            raise
        await entry.begin()
        self._expects_peers = True

    async def _save_progress(self, parts: Components, *, has_local_state: bool) -> None:
        if failure := parts.disk.failure:  # A write would wait for space, and hold up the run.
            raise DiskError(failure)
        try:
            if has_local_state or not await self._save_updates(parts):
                await self.checkpoint()
        except DISK_ERRORS as error:
            raise DiskError(str(error)) from None

    async def _save_updates(self, parts: Components) -> bool:
        """Return False if a checkpoint is needed, or is smaller."""
        ledger = parts.core.mode(LedgerMode)
        assert ledger is not None, "a loop is in sparse mode"
        assert parts.ledger_writer is not None
        batches = ledger.batches_after_checkpoint()
        checkpoint = parts.disk.store.checkpoints.newest
        if batches is None or checkpoint is None:
            return False
        # A checkpoint also holds the sum, and the database writes each batch twice.
        if not await parts.ledger_writer.complete(batches, bytes_max=checkpoint.size):
            return False
        await parts.checkpoints.save_core_state()
        return True

    async def _save_final_checkpoint(self, parts: Components, settled: bool) -> None:
        """Also fetch the loop's last metrics, with which its learning curve must end."""
        deadline = asyncio.get_running_loop().time() + parts.jobs.save_s_max
        await super()._save_final_checkpoint(parts, settled)
        if settled:
            with suppress(P2PNodeError, TimeoutError):  # The loop may have died, or may hang.
                async with asyncio.timeout_at(deadline):
                    await parts.jobs.evaluator.evaluate()
                    await parts.history.write()

    def _start_learning(self, parts: Components) -> None:
        super()._start_learning(parts)
        self._gate.wait_for_weights(True)  # Until the model is up to date.
