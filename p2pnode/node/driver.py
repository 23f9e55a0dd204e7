"""Drive the protocol core: pass it events one at a time, and execute its effects.

Effects are executed immediately. Slow work, such as training or a disk write, is queued and answers
later with an event, so the driver never waits for a peer. An exception is logged and counted, and
never ends the node.

The driver exists before the core does, so that components can be given its methods at startup. Like
aioquic's asyncio adapter, it uses a single timer that is rearmed after each event.
"""

import asyncio
import logging
import math
import time
from collections.abc import Callable, Collection, Coroutine
from dataclasses import dataclass, replace
from itertools import groupby
from typing import Any

from p2pnode.errors import ConfigError, ErrorCode, with_hints
from p2pnode.network.access.joining import explain_refusal, is_stranger
from p2pnode.network.access.policy import Access
from p2pnode.network.transport import Transport
from p2pnode.node.components import Components, MemberComponents
from p2pnode.node.jobs.job_runner import CoreJob
from p2pnode.node.join_attempts import JoinAttempts
from p2pnode.node.report_log import log_report
from p2pnode.node.suspension import until_woken
from p2pnode.notices import printable
from p2pnode.protocols.api import effects as fx
from p2pnode.protocols.api.effects import ReportKind
from p2pnode.protocols.api.events import DialFailed, Event, Frame, Join, PeerDown, PeerUp, Tick
from p2pnode.protocols.core.status import CoreStatus
from p2pnode.protocols.wire.identity import PeerId, author_of, display_name, peer_text
from p2pnode.protocols.wire.members import Admission, Ban
from p2pnode.protocols.wire.quoting import quote
from p2pnode.status.link_failures import ADDRESS_HINTS, LinkFailure, describe_refusal
from p2pnode.status.node import RefusalKind
from p2pnode.status.progress import members_of

log = logging.getLogger(__name__)

# Events buffered while the training process starts. Further frames are dropped.
EARLY_EVENTS_MAX = 1024
# Delay of the next tick after an internal error, so that the core can't fail in a tight loop.
ERROR_PAUSE_S = 1.0
# How long a report of a duplicate identity remains valid.
IN_USE_S = 600.0
CONTRIBUTORS_MAX = 256  # In the status, where each takes 100 bytes.
REFUSALS_MAX = 64
MODEL_DIFFERENCES_MAX = 8  # A node that differs from all members needs only a few alerts.
FINAL_REFUSALS = (RefusalKind.HANDSHAKE, RefusalKind.BANNED)  # Waiting does not help.


@dataclass(frozen=True, slots=True, kw_only=True)
class RefusedLink:
    """Why a link to a peer last failed, and the monotonic time at which it did."""

    kind: RefusalKind
    name: str  # Quoted.
    reason: str
    hints: tuple[str, ...]
    at: float


class CoreDriver:
    """Connects one core to the node's components.

    Args:
        on_effect: Receives the effects that concern the node itself or its training loop.

    Attributes:
        links: The address of each connected peer.
        has_had_peer: Set once a member of the same run has become an active peer.
        errors: Number of unexpected exceptions.
        blobs_failure: Why peers' models can't be written, or None.
        refusals: Peers that persistently refuse a link.
        has_raised_refusal: True once `check_not_refused` has raised its error.
        join_attempts: The dials that failed before this node was admitted.
        model_differences: For peers whose models compute another function, how they differ.
        merged_with: Authors of the last merge, whether or not it was kept.
        contributors: How often each member's updates, models or checkpoints were applied.
    """

    def __init__(self, on_effect: Callable[[fx.Effect], None] = lambda effect: None) -> None:
        self._on_effect = on_effect
        self.links: dict[PeerId, str] = {}
        self.errors = 0
        self.blobs_failure: str | None = None
        self._parts: MemberComponents | None = None
        self._early_events: list[Event] | None = []  # None after startup.
        self._timer: asyncio.TimerHandle | None = None
        self._timer_at = 0.0
        self._no_tick_before = 0.0
        self._identity_in_use_at = -math.inf
        self._warned_about_own_address = False
        self.refusals: dict[PeerId, RefusedLink] = {}
        self.has_raised_refusal = False
        self.join_attempts = JoinAttempts()
        self.model_differences: dict[PeerId, str] = {}
        self._replaced: set[PeerId] = set()  # Members, each of which is reported once.
        self.merged_with: tuple[PeerId, ...] = ()
        self.contributors: dict[PeerId, int] = {}
        self.has_had_peer = asyncio.Event()
        self._unconnected = asyncio.Event()
        self._tasks: set[asyncio.Task[Any]] = set()

    def start(self, parts: MemberComponents) -> None:
        """Send events to the core from now on. Call this again once it has entered its run.

        Call `post_early_events` before the next `await`, so that events stay in order.
        """
        if self._parts is None:
            self.join_attempts.start()
        self._parts = parts

    @property
    def member(self) -> MemberComponents | None:
        """The components that belong to the core, once it is online."""
        return self._parts

    def post_early_events(self) -> None:
        """Pass on the events that arrived before the core existed, followed by a tick."""
        early = self._early_events or []
        self._early_events = None
        for event in (*early, Tick()):
            self.post_event(event)

    async def close(self) -> None:
        """Send the core no more events, and cancel all tasks."""
        self._parts = None
        self._early_events = None
        if self._timer is not None:
            self._timer.cancel()
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)

    def identity_in_use_s(self, now: float) -> float | None:
        """Return the seconds since a recent report of another node with this identity, or None."""
        elapsed_s = now - self._identity_in_use_at
        return None if elapsed_s > IN_USE_S else round(elapsed_s, 3)

    def check_not_refused(self, kinds: Collection[RefusalKind] = FINAL_REFUSALS) -> None:
        """Raise `ConfigError` if a link has failed in one of these ways."""
        for refusal in self.refusals.values():
            if refusal.kind in kinds:
                line = describe_refusal(refusal.name, printable(refusal.reason))
                self.has_raised_refusal = True
                raise ConfigError(line, *refusal.hints, code=ErrorCode.JOIN_REFUSED)

    def _track_report(self, report: fx.Report) -> None:
        match report:
            case fx.Report(ReportKind.REFUSED | ReportKind.BANNED, bytes() as peer, text):
                is_ban = report.kind is ReportKind.BANNED
                kind = RefusalKind.BANNED if is_ban else RefusalKind.HANDSHAKE
                self._record_refusal(peer, kind, text, *report.hints, name=report.peer_name)
            case fx.Report(ReportKind.JOINED, bytes() as peer):
                self.has_had_peer.set()
                self.refusals = {  # The peer may be a replaced member under its new identity.
                    other: refusal
                    for other, refusal in self.refusals.items()
                    if other != peer and refusal.kind is not RefusalKind.REPLACED
                }
            case fx.Report(ReportKind.OTHER_FUNCTION, bytes() as peer, text):
                self.model_differences.pop(peer, None)
                if len(self.model_differences) < MODEL_DIFFERENCES_MAX:
                    self.model_differences[peer] = text
            case fx.Report(ReportKind.SAME_FUNCTION, bytes() as peer):
                self.model_differences.pop(peer, None)
            case fx.Report(ReportKind.MERGED):
                self.merged_with = report.authors
                self._count_contributions(report.authors)
            case fx.Report(ReportKind.MERGE_REFUSED):
                self.merged_with = report.authors
            case fx.Report(ReportKind.CHECKPOINT_ADOPTED):
                self._count_contributions(report.authors)
            case fx.Report(ReportKind.COPIED, bytes()):
                self._identity_in_use_at = time.monotonic()

    def _count_contributions(self, authors: tuple[PeerId, ...]) -> None:
        for author in authors:
            if author in self.contributors or len(self.contributors) < CONTRIBUTORS_MAX:
                self.contributors[author] = self.contributors.get(author, 0) + 1

    def _record_refusal(
        self, peer: PeerId, kind: RefusalKind, reason: str, *hints: str, name: str = ""
    ) -> None:
        if name:
            name = quote(name)
        else:  # A peer does not state its name in every attempt.
            name = self.refusals[peer].name if peer in self.refusals else self.name_of(peer)
        refusal = RefusedLink(kind=kind, name=name, reason=reason, hints=hints, at=time.monotonic())
        previous = self.refusals.pop(peer, refusal)
        if previous.kind is RefusalKind.BANNED:  # Later refusals are less specific.
            refusal = replace(previous, at=refusal.at)
        if refusal.reason != previous.reason:  # The alert logs only the first.
            log.warning("%s", with_hints(describe_refusal(name, reason), *hints))
        self.refusals[peer] = refusal
        if len(self.refusals) > REFUSALS_MAX:
            del self.refusals[next(iter(self.refusals))]

    # Events

    def on_transport_event(self, event: Event) -> None:
        """Post an event from the transport, or buffer it until the core exists."""
        if self._parts is not None:
            self.post_event(event)
        elif self._early_events is not None and (
            len(self._early_events) < EARLY_EVENTS_MAX or not isinstance(event, Frame)
        ):
            self._early_events.append(event)

    def post_event(self, event: Event) -> None:
        """Pass an event to the core, and execute the effects. This is not reentrant."""
        parts = self._parts
        if parts is None:
            return
        self._track_links(event, parts)
        effects: list[fx.Effect] = []
        try:
            effects = parts.core.handle(event, time.monotonic())
        except Exception as error:  # An internal error must not drop the links to other peers.
            self._no_tick_before = time.monotonic() + ERROR_PAUSE_S
            self.record_error(f"the core failed on {type(event).__name__}", error)
        for effect in effects:
            try:
                self.carry_out(parts, effect)
            except Exception as error:
                self.record_error(f"{type(effect).__name__} failed", error)
        if isinstance(event, PeerDown):
            self.links.pop(event.peer, None)
            if not self.links:
                self._unconnected.set()
        self._set_timer(parts)

    def _track_links(self, event: Event, parts: MemberComponents) -> None:
        if isinstance(event, DialFailed) and not parts.access.status.is_admitted:
            self.join_attempts.record(event.addresses, event.reason)
        match event:
            case PeerUp(peer, address):
                self.links[peer] = address
            case PeerDown(peer) if isinstance(parts, Components):
                parts.uploads.forget(peer)
            case DialFailed(bytes() as peer, _, LinkFailure.NOT_ADMITTED as reason):
                if not is_stranger(parts.access, peer):  # A guest refuses all until it is admitted.
                    cause, hint = explain_refusal(parts.access)
                    self._record_refusal(peer, RefusalKind.NOT_ADMITTED, f"{reason}: {cause}", hint)
            case DialFailed(bytes() as peer, _, reason) if reason in ADDRESS_HINTS:
                self._record_refusal(peer, RefusalKind.BAD_ADDRESS, reason, *ADDRESS_HINTS[reason])
            case DialFailed(bytes() as peer, _, LinkFailure.OTHER_PEER as reason):
                if peer in parts.access.roster.members and peer not in self._replaced:
                    self._replaced.add(peer)
                    self._record_refusal(peer, RefusalKind.REPLACED, reason)
            case DialFailed(bytes(), _, LinkFailure.IDENTITY_IN_USE):
                self._identity_in_use_at = time.monotonic()

    def _set_timer(self, parts: MemberComponents) -> None:
        """Arm the timer, unless it already fires in time. Most deadlines move with every frame."""
        deadline = max(parts.core.deadline, self._no_tick_before)
        if self._timer is not None:
            if self._timer_at <= deadline:
                return
            self._timer.cancel()
            self._timer = None
        if deadline != math.inf:
            self._timer_at = deadline
            self._timer = asyncio.get_running_loop().call_later(
                max(0.0, deadline - time.monotonic()), self._on_timer, parts
            )

    def _on_timer(self, parts: MemberComponents) -> None:
        self._timer = None
        if time.monotonic() >= parts.core.deadline:
            self.post_event(Tick())
        else:
            self._set_timer(parts)

    # Effects

    def carry_out(self, parts: MemberComponents, effect: fx.Effect) -> None:
        """Execute `effect`, or queue it in the responsible component."""
        match effect:
            case fx.Send(peer, data):
                parts.transport.send(peer, data)
            case fx.Dial(target, addresses):
                parts.transport.dial(target, addresses)
            case fx.Hangup(peer, reason):
                parts.transport.hangup(peer, reason)
            case fx.TermsChanged() | fx.PaceChanged() | fx.MeanReturned() | fx.SetupChecked():
                self._on_effect(effect)
            case fx.GradientsGathered() | fx.RecipientsAdded() | fx.StatisticsPooled():
                self._on_effect(effect)
            case fx.RefitSettled() | fx.LabelsDisputed():
                self._on_effect(effect)
            case fx.StoreRecord():
                self._store_record(effect, parts)
            case fx.Report():
                self._track_report(effect)
                address = self.links.get(effect.peer, "-") if effect.peer else "-"
                log_report(effect, address, self.name_of)
        if isinstance(parts, Components):
            self._carry_out_learning(parts, effect)

    def _carry_out_learning(self, parts: Components, effect: fx.Effect) -> None:
        match effect:
            case fx.SendBlob():
                parts.uploads.add(effect)
            case fx.SendBulk():
                parts.uploads.add_frames(effect)
            case fx.Hangup(peer):
                parts.uploads.forget(peer)
            case fx.WriteChunk(digest, size, offset, data, leaf):
                if self._try_blobs(lambda: parts.blobs.write(digest, size, offset, data, leaf)):
                    self.blobs_failure = None
            case fx.Discard(digest):
                self._try_blobs(lambda: parts.blobs.discard(digest))
            case fx.Apply(add) if add:
                authors = {author_of(entries.log) for entries in add}
                self.merged_with = tuple(sorted(authors - {parts.identity.peer}))
                self._count_contributions(self.merged_with)
                parts.history.record_merge(self.merged_with)
                parts.jobs.put(effect)
            case fx.CheckpointWanted():
                parts.jobs.checkpoints.request_extra()
            case _ if isinstance(effect, CoreJob):
                parts.jobs.put(effect)
            case fx.AppendLedger() | fx.TrimLedger():
                assert parts.ledger_writer is not None, "a core without a ledger logs nothing"
                if isinstance(effect, fx.AppendLedger):
                    parts.ledger_writer.append(effect)
                else:
                    parts.ledger_writer.trim(effect, parts.jobs.ledger_jobs.accept_newest())
            case fx.Report():
                parts.history.on_report(effect)

    def _store_record(self, record: fx.StoreRecord, parts: MemberComponents) -> None:
        """Log and save a membership record."""
        access = parts.access
        assert isinstance(access, Access), "an open swarm has no records"
        match record.content:
            case Ban(member, creator) if creator != access.peer:
                log.warning("the swarm's creator has banned %s", self.name_of(member))
            case Admission(member) if member == access.peer:
                log.info("this node is now a member of swarm '%s'", access.swarm)
            case Admission(member) as admission if not admission.is_creator:
                log.info("a new member has the peer id %s", peer_text(member))
        access.recorded(record)

    def _try_blobs(self, change: Callable[[], None]) -> bool:
        """Apply `change`, and return True on success. A failure loses only the one model."""
        try:
            change()
            return True
        except OSError as error:
            self.blobs_failure = str(error)
            return False

    # Interface for the components

    def record_error(self, message: str, error: BaseException) -> None:
        """Count and log an unexpected exception."""
        self.errors += 1
        log.error(message, exc_info=error)

    def is_banned(self, core: CoreStatus) -> bool:
        """Return True if a member reports that this node is banned, and none works with it."""
        kinds = {refusal.kind for refusal in self.refusals.values()}
        return RefusalKind.BANNED in kinds and not core.active_count

    def snapshot(self) -> CoreStatus:
        """Return the core's status. Raises `RuntimeError` if there is no core."""
        if self._parts is None:
            raise RuntimeError("this node isn't running")
        return self._parts.core.status(time.monotonic())

    def name_of(self, peer: PeerId) -> str:
        """Return a member's name, or the end of its peer id until that name has arrived."""
        peer_id = peer_text(peer)
        members = members_of(self.snapshot()) if self._parts is not None else ()
        name = next((member.name for member in members if member.id == peer_id), "")
        return quote(display_name(name, peer))

    def needs_peers(self) -> bool:
        """Return True if the core lacks active peers. Raises `RuntimeError` if there is no core."""
        if self._parts is None:
            raise RuntimeError("this node isn't running")
        return self._parts.core.needs_peers

    def add_addresses(self, addresses: tuple[str, ...]) -> None:
        """Pass addresses of possible members to the core."""
        if (parts := self._parts) is None:
            return
        own_suffix = f"/p2p/{peer_text(parts.identity.peer)}"
        own = {address for address in addresses if address.endswith(own_suffix)}
        # An invitation may list this member's earlier addresses.
        from_invitation = set(parts.access.join) - set(parts.config.join)
        elsewhere = own - from_invitation - set(parts.transport.addresses)
        if elsewhere and not self._warned_about_own_address:
            self._warned_about_own_address = True
            problem = f"join address {min(elsewhere)} has this node's own peer id"
            hint = "if its data directory is a copy, start one of the two with a new data directory"
            log.warning("%s", with_hints(problem, hint))
        # The core keeps the last few addresses of each peer, but sources list the best first.
        by_peer = groupby(addresses, key=lambda address: address.rpartition("/p2p/")[2])
        ordered = (address for _, group in by_peer for address in reversed(list(group)))
        self.post_event(Join(tuple(ordered)))

    async def reconnect_after_sleep(self, transport: Transport) -> None:
        """Close all links after system sleep, because peers have timed out. The core redials."""
        while True:
            slept_s = await until_woken()
            log.info("this machine was suspended or stalled for %.0f s; reconnecting", slept_s)
            for peer in list(self.links):
                transport.hangup(peer, "this machine slept")

    async def until_unconnected(self) -> None:
        """Wait until no peer is connected."""
        if self.links:
            self._unconnected.clear()
            await self._unconnected.wait()

    # Background tasks

    def spawn(self, work: Coroutine[Any, Any, None]) -> None:
        """Run `work` in the background until the node stops."""
        task = asyncio.create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._on_task_done)

    def _on_task_done(self, task: asyncio.Task[Any]) -> None:
        self._tasks.discard(task)
        if not task.cancelled() and (error := task.exception()) is not None:
            self.record_error("a background task of the node failed", error)
