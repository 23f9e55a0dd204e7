"""Take a starting member into a run: resume one, join that of another member, or start one.

The node is online meanwhile, and its core has no model yet. `choose_run` decides from the notices
that the core collects. A member that needs no decision, such as a daemon that restarts, skips it.
"""

from __future__ import annotations

import asyncio
import logging
import math
import secrets
import shutil
import time
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial
from hashlib import file_digest, sha256
from pathlib import Path
from typing import Any

from p2pnode.config.config import Config
from p2pnode.errors import ConfigError, ErrorCode
from p2pnode.ipc.messages import FitsRun, PrepareRun, Ready
from p2pnode.network.access.joining import refusal_hint
from p2pnode.network.access.policy import Access, OpenAccess
from p2pnode.network.transport import FetchResult, RunOffer, Transport, WeightsRequest
from p2pnode.node.driver import CoreDriver
from p2pnode.node.persistence.disk_writer import DiskWriter
from p2pnode.node.startup.patience import (
    CONNECT_S_MAX,
    CONNECT_S_MIN,
    POLL_INTERVAL_S,
    Patience,
    count_chunks,
    describe_download,
    describe_elsewhere,
    describe_missing,
)
from p2pnode.notices import printable
from p2pnode.protocols.api.events import RunChanged
from p2pnode.protocols.api.jobs import Request
from p2pnode.protocols.core.status import CoreStatus
from p2pnode.protocols.encoding.metadata import Metadata
from p2pnode.protocols.membership.rollback import find_successors, has_valid_order
from p2pnode.protocols.membership.run_choice import Follow, Lead, choose_run
from p2pnode.protocols.membership.visits import Visitor
from p2pnode.protocols.rounds.planned.status import Contribution
from p2pnode.protocols.wire.identity import PeerId, peer_text
from p2pnode.protocols.wire.messages import (
    FINISHED_RUNS_MAX,
    NO_ROLLBACK,
    RUN_BYTES,
    RUN_NAME_BYTES_MAX,
    RollbackOrder,
    RunKind,
    RunNotice,
    RunStage,
    truncate_text,
)
from p2pnode.status.node import RefusalKind
from p2pnode.status.reach import describe_no_response, list_endpoints
from p2pnode.storage import checkpoints, durable
from p2pnode.storage.directory import (
    INITIAL_WEIGHTS_FILE,
    METADATA_FILE,
    NEW_RUN_HINT,
    unusable_directory,
)
from p2pnode.storage.metadata import header_with, stored_metadata
from p2pnode.storage.runs import (
    Run,
    RunState,
    archive_old_runs,
    create_run,
    find_run,
    finished_ids,
    mark_finished,
    read_rollback,
    read_runs,
    save_rollback,
    save_run,
)

log = logging.getLogger(__name__)

DAEMON_WAIT_S = 60.0  # Without progress. A daemon then trains alone. Not tuned.
FETCH_RETRY_S = 1.0
ROLLBACK_POLL_S = 1.0
# A refusal must persist, because a member that stops during the handshake also seems to refuse.
REFUSED_S_MIN = 2.0


@dataclass(frozen=True, slots=True, kw_only=True)
class RunRequest:
    """How a node enters a run. The defaults are those of a daemon.

    Attributes:
        continue_finished: See `join`, also for `min_members` and `timeout_s`.
        must_resume: True if a script starts after step 0, which makes no sense in a new run.
        header: Holds the metadata that this member proposes, if it has any yet.
        notify: Shows a line to the user.
        ask_loop: Passes a request to the training loop. None for a task, whose model does not exist
            until the run is chosen.
    """

    continue_finished: bool = True
    min_members: int = 1
    timeout_s: float = DAEMON_WAIT_S
    must_resume: bool = False
    header: bytes = b""
    notify: Callable[[str], None] = log.info
    ask_loop: Callable[[Request[Any]], Awaitable[Any]] | None = None


def derived_run_id(name: str) -> bytes:
    """Return an id on which members agree without meeting, as daemons must."""
    return sha256(b"p2pnode/1 run" + name.encode()).digest()[:RUN_BYTES]


class RunEntry:
    """Chooses the run of one start, and keeps its record. Call `find_previous` first.

    Attributes:
        run: The chosen run.
        notice: What the other members know about it.
        is_resumed: True if this member has been in the run before.
        has_leader: True if this member follows another into the run.
        may_have_peers: False if it has looked for other members of the run, and found none.
        is_finished: True if this member has finished the run, and only passes on its final model.
        is_rolled_back: True if this member's run has been replaced; see `membership.rollback`.
    """

    run: Run

    def __init__(
        self,
        request: RunRequest,
        config: Config,
        *,
        disk: DiskWriter,
        access: Access | OpenAccess,
        driver: CoreDriver,
    ) -> None:
        self.request = request
        self.is_resumed = False
        self.has_leader = False
        self.is_rolled_back = False
        self._order = NO_ROLLBACK  # What `read_rollback` returned when the run was entered.
        self.may_have_peers = not (isinstance(access, Access) and access.is_alone)
        self.is_finished = False
        self._config = config
        self._disk = disk
        self._access = access
        self._driver = driver
        self._is_loop = request.ask_loop is not None
        self._swarm_id = access.roster.swarm_id
        self._runs = [run for run in read_runs(config.data_dir) if run.swarm_id == self._swarm_id]
        self._previous: Run | None = None
        self._transport: Transport | None = None  # Set while the initial weights are missing.
        self._first_refusals: dict[PeerId, float] = {}
        self._schema = b""
        self._record_lock = asyncio.Lock()
        self.notice = RunNotice(
            stage=RunStage.CHOOSING,
            name=config.run,
            member=truncate_text(printable(config.name), RUN_NAME_BYTES_MAX)
            if config.share_status
            else "",
            takes_any=not (self._is_loop or config.run),
            kind=_kind_of(config),
        )

    # The run that this member could resume

    async def find_previous(self) -> None:
        """Look for the run to resume, unless the other members have moved on.

        Raises:
            ConfigError: There is no run to which this member must return. With the code
                `RUN_FINISHED` and its directory as the subject: that run is finished, and this
                member can't pass on its final model.
        """
        previous = find_run(self._runs, None if self.notice.takes_any else self._config.run)
        if previous is not None:  # The creator has the run of its own rollback already.
            ordered = read_rollback(previous).run
            previous = next((run for run in reversed(self._runs) if run.id == ordered), previous)
        if previous is not None and await self._may_resume(previous):
            self._previous = previous
            order = read_rollback(previous)
            self.is_rolled_back = previous.id in order.replaces
            self.notice = replace(self.notice, name=previous.name)
            if self._open_run is not None and not self.is_rolled_back:
                is_shared = previous.state is RunState.SHARED and not previous.is_finished
                is_shared |= self.request.must_resume
                self.notice = replace(
                    self.notice, run=previous.id, rollback=order, is_shared=is_shared
                )
        elif self.request.must_resume or self._config.serve:
            raise self._nothing_to_resume()
        finished = finished_ids(self._runs, continued=self._previous)
        finished = tuple(
            run for run in finished if not (self.is_finished and run == self.notice.run)
        )
        self.notice = replace(self.notice, finished=finished[-FINISHED_RUNS_MAX:])

    async def _may_resume(self, run: Run) -> bool:
        request = self.request
        stays_finished = self._stays_finished(run)
        if not (request.continue_finished or request.must_resume or stays_finished):
            was_trial = run.state is RunState.ALONE and request.min_members > 1
            if run.is_finished or was_trial:
                return False
        await asyncio.to_thread(_quarantine_damaged_weights, run)
        if request.ask_loop is not None and not await request.ask_loop(FitsRun(run.directory)):
            request.notify(f"not resuming the run '{run.label}', whose model or metadata differs")
            return False
        can_serve = run.is_final and not run.is_archived and _has_weights(run)
        self.is_finished = stays_finished and can_serve
        if self._config.serve and not self.is_finished:
            if not (stays_finished and self._is_loop):
                return False
            # A sweep goes on to its later runs.
            request.notify(f"not serving the run '{run.label}', whose ledger is no longer kept")
        if not self.is_finished and (stays_finished or (run.is_closed and not self._is_loop)):
            self._check_plan(run)
            raise ConfigError(
                f"the run '{run.label}' has ended; to train on, export its model, load that in "
                f"your task, and {NEW_RUN_HINT}",
                code=ErrorCode.RUN_FINISHED,
                subject=str(run.directory),
            )
        return True

    def _stays_finished(self, run: Run) -> bool:
        """Return True if this start must give a finished run's model, and not a new run."""
        request = self.request
        if not run.is_finished or run.id in read_rollback(run).replaces:
            return False
        if self._config.serve or not self._is_loop:
            return run.is_planned
        return not request.continue_finished and (run.keeps_name or request.must_resume)

    def _nothing_to_resume(self) -> ConfigError:
        place = f"{self._config.data_dir} has no run of this model and name"
        if self._config.serve:
            return ConfigError(
                f"serve is set, but {place} whose end it has seen, or has begun another since; "
                "leave out serve, or pass on the model with `p2pnode export`",
                code=ErrorCode.NO_RUN_TO_RESUME,
                subject="serve",
            )
        return ConfigError(
            f"the script resumes after step 0, but {place} that it can return to; pass the "
            "data_dir and the run of its last start, or load only the weights and start at step 0",
            code=ErrorCode.NO_RUN_TO_RESUME,
            subject="resume_step",
        )

    def _check_plan(self, run: Run) -> None:
        steps = self._config.steps
        if run.plan and steps and run.plan != steps:
            raise ConfigError(
                f"this member has planned {run.plan:,} steps in the run '{run.label}', but now "
                f"{steps:,}; after a restart, steps must still be those of the whole run; for "
                f"another plan, {NEW_RUN_HINT}",
                code=ErrorCode.CONFLICTING_SETTINGS,
                subject="steps",
            )

    @property
    def _open_run(self) -> Run | None:
        """The previous run, if this member can enter it again."""
        previous = self._previous
        return previous if previous and (self.is_finished or not previous.is_closed) else None

    @property
    def must_ask(self) -> bool:
        """True if the other members have a say in the choice."""
        access = self._access
        if not isinstance(access, Access) or access.is_alone:
            return False
        if self.is_rolled_back or self.is_finished:  # A finished run may have been rolled back.
            return True
        previous = self._previous
        is_open = previous is not None and not previous.is_closed and _has_weights(previous)
        if previous is not None and is_open and self.request.continue_finished:
            # A guest that has met nobody may have guessed the run, or its weights.
            return previous.state is RunState.ALONE and not access.keyring.created
        return self._is_loop or bool(access.join or self._disk.store.peers())

    @property
    def is_starter(self) -> bool:
        """True if this member has started the run. A creator resumes the run of its rollback."""
        is_creator = isinstance(self._access, Access) and bool(self._access.keyring.created)
        return not self.has_leader and (is_creator or not self.is_resumed)

    # Choosing

    async def lead(self, *, resumes: bool = True) -> None:
        """Resume the previous run if there is one, or else start a run from the own weights."""
        previous = self._previous if resumes else None
        self.has_leader = False
        self._transport = None
        if previous is not None and previous is self._open_run:
            await self._open(previous.name, previous.id, known=previous)
            return
        name = self.notice.name
        run_id = secrets.token_bytes(RUN_BYTES) if self._is_loop else derived_run_id(name)
        await self._open(name, run_id, continued=previous)

    async def ask_members(self, transport: Transport) -> None:
        """Choose a run together with the members that are online. The driver must have a core.

        Raises:
            ConfigError: A training loop was refused or has waited in vain, or the model is too
                large.
        """
        proposal = self.notice
        patience = Patience(self.request.notify, self.request.timeout_s)
        try:
            while isinstance(choice := await self._wait_for_choice(patience), Follow):
                if await self._follow(choice.leader, transport):
                    return
                self._announce(proposal)
                patience.check(f"waiting for the run's weights from {choice.leader.name}")
                await asyncio.sleep(FETCH_RETRY_S)
        except ConfigError as error:
            if self._is_loop or error.code is not ErrorCode.JOIN_TIMED_OUT:
                raise
            log.warning("%s; training alone", error)
            choice = Lead(resumes=True, followers=0)
        finally:
            self._driver.join_attempts.end_wait()
        await self.lead(resumes=choice.resumes or not proposal.run)
        if not choice.followers:
            self.may_have_peers = False
            for line in describe_elsewhere(self.notice, self._driver.snapshot().visitors):
                self.request.notify(printable(line))

    async def _wait_for_choice(self, patience: Patience) -> Follow | Lead:
        access = self._access
        assert isinstance(access, Access), "see must_ask"
        started_at = time.monotonic()
        while True:
            core = self._driver.snapshot()
            choice = self._choose(access, core.visitors)
            activity = ""
            if isinstance(choice, Follow):
                if choice.leader.notice.stage is RunStage.TRAINING:
                    return choice
                activity = f"waiting for {choice.leader.name} to start the run"
            elif self._is_newcomer and not core.visitors:
                activity = f"waiting for a member of the swarm: {self._find_obstacle(access)}"
            elif self._needs_creator(access):
                check_not_refused(self._driver)
                activity = "waiting for the swarm's creator to start the run"
            elif not choice.followers and not choice.resumes and self.request.min_members > 1:
                self._check_not_banned()
                activity = self._describe_wait_for_partner(core)
            elif self._has_heard_all(core, time.monotonic() - started_at):
                return choice
            if activity:
                self._driver.join_attempts.record_wait(access, activity)
                patience.check(activity)
            await asyncio.sleep(POLL_INTERVAL_S)

    def _choose(self, access: Access, visitors: Sequence[Visitor]) -> Follow | Lead:
        """Apply `choose_run` to the visitors that no rollback rules out as partners."""
        roster = access.roster
        notice = self.notice
        previous = self._previous
        partners = [] if previous is None else find_successors(previous.id, visitors, roster)
        if self.is_finished and not partners:
            return Lead(resumes=True, followers=0)
        if partners or self.is_rolled_back:
            notice = replace(notice, is_shared=False)
        else:
            replaced = notice.rollback.replaces
            must_return = notice.is_shared and bool(notice.name or self.request.must_resume)
            for visitor in visitors:
                other = visitor.notice
                if must_return and notice.run in other.finished:  # It may yet serve the result.
                    continue
                if other.run in replaced and other.stage is RunStage.CHOOSING:  # It will follow.
                    other = replace(other, run=b"", is_shared=False)
                if other.run not in replaced and not find_successors(other.run, visitors, roster):
                    partners.append(replace(visitor, notice=other))
        return choose_run(Visitor(peer=access.peer, notice=notice), partners, list(roster.members))

    @property
    def _is_newcomer(self) -> bool:
        """True for an invited loop that has not been in any run of this swarm."""
        is_guest = isinstance(self._access, Access) and not self._access.keyring.created
        return self._is_loop and is_guest and not self._runs

    def _needs_creator(self, access: Access) -> bool:
        """Only the creator calibrates the step sizes of a new run in `scalars` mode."""
        is_new_run = self._previous is None or not _has_weights(self._previous)
        return self._config.mode == "scalars" and is_new_run and not access.keyring.created

    def _describe_wait_for_partner(self, core: CoreStatus) -> str:
        text = describe_missing(self.notice, core.visitors, 1, self.request.min_members)
        if any(each.kind is RefusalKind.NOT_ADMITTED for each in self._driver.refusals.values()):
            text += f"; a member has refused this node: {refusal_hint(self._access)}"
        return text

    def _has_heard_all(self, core: CoreStatus, waited_s: float) -> bool:
        """Return True if every member that is online has probably stated its run."""
        connected = sum(visitor.absent_s is None for visitor in core.visitors)
        if connected and connected >= len(self._access.roster.members) - 1:
            return True
        minimum_s = CONNECT_S_MIN
        if self._is_loop and self._previous is None:
            # A member behind NAT can't be dialed. Missing it would split the swarm into two runs.
            minimum_s += self._config.bounds.redial_alone_s_max
        is_dialing = core.connecting_count or core.greeting_count
        return waited_s > (CONNECT_S_MAX if is_dialing else minimum_s)

    def _check_not_banned(self) -> None:
        for refusal in self._driver.refusals.values():
            if refusal.kind is RefusalKind.BANNED:
                raise ConfigError(printable(refusal.reason), code=ErrorCode.JOIN_REFUSED)

    def _find_obstacle(self, access: Access) -> str:
        """Return why no member is connected. Raises `ConfigError` if waiting cannot help."""
        check_not_refused(self._driver)
        for peer, refusal in self._driver.refusals.items():
            if refusal.kind is RefusalKind.NOT_ADMITTED:
                problem = f"a member has refused this node: {refusal_hint(access)}"
                refused_s = refusal.at - self._first_refusals.setdefault(peer, refusal.at)
                if refused_s >= REFUSED_S_MIN:
                    raise ConfigError(problem, code=ErrorCode.JOIN_REFUSED)
                return problem
        if (invitation := access.unused_invitation) is None:
            return f"no member responds at {list_endpoints(access.join) or 'any known address'}"
        return describe_no_response(invitation, uses_public_network=self._config.public_network)

    # Entering

    async def _follow(self, leader: Visitor, transport: Transport) -> bool:
        """Enter the run of `leader`. Return False if its weights or its metadata did not arrive."""
        self._check_kind(leader.notice.run)
        same = [
            run for run in self._runs if (run.id, run.schema) == (leader.notice.run, leader.schema)
        ]
        known = same[-1] if same and not same[-1].is_closed else None
        self.has_leader = True
        self._transport = None if known is not None and _has_weights(known) else transport
        is_ordered = has_valid_order(leader, self._access.roster)
        order = leader.notice.rollback if is_ordered else NO_ROLLBACK
        await self._open(leader.notice.name, leader.notice.run, known=known, order=order)
        result = await self._fetch(is_header_only=not self._is_loop)
        return result is not FetchResult.UNAVAILABLE

    def _check_kind(self, run_id: bytes) -> None:
        """Raise `ConfigError` if only one of this member and a member of the run has a plan."""
        for visitor in self._driver.snapshot().visitors:
            kind = visitor.notice.kind
            is_member = visitor.notice.run == run_id and visitor.notice.stage is RunStage.TRAINING
            if not is_member or kind in (RunKind.ANY, self.notice.kind):
                continue
            if self.notice.kind is RunKind.ANY:
                self.notice = replace(self.notice, kind=kind)
                continue
            if kind is RunKind.PLANNED:
                problem = "a planned run, so this member needs a number of steps too"
                remedy = "pass it as steps=" if self._is_loop else "pass it with --steps"
            else:
                problem = "an open-ended run, in which members have no number of steps"
                remedy = "pass steps=math.inf" if self._is_loop else "leave out --steps"
            raise ConfigError(
                f"{printable(visitor.name)} is in {problem}; {remedy}, or name another run",
                code=ErrorCode.CONFLICTING_SETTINGS,
                subject="steps",
            )

    async def replace_task_weights(self) -> bool:
        """Download the run's initial weights, unless the task has just written the same.

        Returns:
            True if the trainer must be restarted with them.

        Raises:
            ConfigError: The weights of a rollback did not arrive. The task's own are no substitute.
        """
        if self._is_loop:
            return False
        result = await self._fetch(is_header_only=False)
        if result is FetchResult.UNAVAILABLE and self._order.run:
            raise ConfigError(
                "the model to which the swarm was rolled back did not arrive; start again",
                code=ErrorCode.JOIN_TIMED_OUT,
            )
        if result is FetchResult.UNAVAILABLE:
            log.warning("the run's initial weights did not arrive; starting from the task's own")
        return result is FetchResult.DOWNLOADED

    async def _fetch(self, *, is_header_only: bool) -> FetchResult:
        if self._transport is None:
            return FetchResult.SAME
        request = WeightsRequest(
            run=self.run.id,
            path=self.run.directory / (METADATA_FILE if is_header_only else INITIAL_WEIGHTS_FILE),
            bytes_max=self._config.bounds.model_bytes_max,
            is_header_only=is_header_only,
            on_progress=self._driver.join_attempts.record_download,
        )
        ranks = {peer: rank for rank, peer in enumerate(self._access.roster.members)}
        visitors = self._driver.snapshot().visitors
        sources = {each.peer for each in visitors if each.notice.run == self.run.id}
        for peer in sorted(sources & ranks.keys(), key=ranks.__getitem__):
            result = await self._download(self._transport, peer, request)
            if result is FetchResult.TOO_LARGE:
                raise ConfigError(
                    f"the run's model is larger than limits '{self._config.limits}' allow; use "
                    "the same limits as the other members",
                    code=ErrorCode.MODEL_EXCEEDS_LIMITS,
                    subject="limits",
                )
            if result is FetchResult.UNAVAILABLE:
                continue
            ordered = b"" if is_header_only else self.notice.rollback.weights
            if not ordered or ordered == await asyncio.to_thread(_hash_weights, self.run):
                return result
            log.warning("%s sent other weights than the rollback names", peer_text(peer))
            await self._disk.run(partial(durable.unlink, request.path))
        return FetchResult.UNAVAILABLE

    async def _download(
        self, transport: Transport, peer: PeerId, request: WeightsRequest
    ) -> FetchResult:
        attempts = self._driver.join_attempts
        # The transport abandons a stalled download too, which suffices for a daemon.
        timeout_s = self.request.timeout_s if self._is_loop else math.inf
        patience = Patience(self.request.notify, timeout_s)
        download = asyncio.create_task(transport.fetch_initial_weights(peer, request))
        try:
            while not download.done():
                activity = describe_download(attempts.downloads) or "requesting the run's weights"
                patience.check(activity, (count_chunks(attempts.downloads),))
                await asyncio.wait((download,), timeout=POLL_INTERVAL_S)
            return download.result()
        finally:
            download.cancel()
            await asyncio.wait((download,))
            attempts.end_download()

    async def _open(
        self,
        name: str,
        run_id: bytes,
        *,
        known: Run | None = None,
        continued: Run | None = None,
        order: RollbackOrder = NO_ROLLBACK,
    ) -> None:
        """Use the directory of a `known` run, or create one, in which an archived run may go on."""
        self.is_finished &= known is self._previous
        if known is not None:
            self._check_plan(known)
        elif self.request.must_resume and not self.request.continue_finished:
            raise self._nothing_to_resume()
        self._order = order if known is None else read_rollback(known)
        origin = self._order if self._order.run == run_id else NO_ROLLBACK
        notice = replace(self.notice, name=name, run=run_id, takes_any=False, rollback=origin)
        self._announce(replace(notice, stage=RunStage.STARTING))
        self.is_resumed = known is not None
        data_dir = self._config.data_dir
        create = partial(create_run, data_dir, name=name, run_id=run_id, swarm_id=self._swarm_id)
        final_model = None
        try:
            self.run = await self._disk.run(create) if known is None else known
            if known is None and order.run:
                await self._disk.run(partial(save_rollback, self.run, order))
            if continued is not None:
                if not self._config.steps:  # A plan counts from 0, not from the old run's steps.
                    await self._disk.run(partial(_copy_checkpoints, continued, self.run))
                final_model = await self._disk.run(partial(_find_final_model, continued))
        except OSError as error:
            raise unusable_directory(data_dir, error) from None
        if self.request.ask_loop is not None:
            await self.request.ask_loop(
                PrepareRun(self.run.directory, final_model, has_leader=self.has_leader)
            )

    def _announce(self, notice: RunNotice) -> None:
        self.notice = notice
        self._driver.post_event(RunChanged(notice))

    def on_trainer_ready(self, ready: Ready, schema: bytes, transport: Transport) -> None:
        """Serve the initial weights. `schema` is the digest that the core is going to have.

        Raises:
            ConfigError: They may hold steps beyond the privacy budget, which a loop can take.
        """
        is_spent = ready.spent is not None and ready.spent.is_over
        if is_spent and self._is_loop and not (self.has_leader or self.is_resumed):
            raise ConfigError(
                "this member has spent its privacy budget, which holds across runs, so it can't "
                "supply initial weights; let another member start the run, or raise epsilon",
                code=ErrorCode.PRIVACY_CHANGED,
                subject="private",
            )
        self._schema = schema
        self.is_rolled_back = self.run.id in self._order.replaces
        self.notice = replace(self.notice, stage=RunStage.TRAINING)
        path = self.run.directory / INITIAL_WEIGHTS_FILE
        transport.offer = RunOffer(name=self.run.name, run=self.run.id, path=path)
        if not _has_weights(self.run):  # Members can still ask for the run's metadata.
            metadata = stored_metadata(self.run.directory) or Metadata.of({})
            transport.offer = replace(transport.offer, path=None, header=header_with(metadata))
        previous = self._previous
        if previous is not None and not previous.is_closed and previous != self.run:
            self.request.notify(
                f"not resuming the run '{previous.label}', because the other members are in "
                f"another run; its model stays in {previous.directory}"
            )

    async def until_rolled_back(self) -> None:
        """Wait until this member can leave its run for a new one, as its next start will.

        The order comes from a member of the new run, or through the disk from `p2pnode rollback`.
        """
        while await asyncio.to_thread(read_rollback, self.run) == self._order:
            visitors = self._driver.snapshot().visitors
            if successors := find_successors(self.run.id, visitors, self._access.roster):
                order = successors[0].notice.rollback
                await self._disk.retry_until_written(partial(save_rollback, self.run, order))
                break
            await asyncio.sleep(ROLLBACK_POLL_S)
        self.is_rolled_back = True

    # The record

    async def record(self, state: RunState) -> None:
        """Make this the member's current run. A run that was shared never counts as alone again."""
        async with self._record_lock:
            if self.is_finished:
                return
            if state is RunState.ALONE and self.run.state is RunState.SHARED:
                state = RunState.SHARED
            run = replace(self.run, state=state, is_finished=False, schema=self._schema)
            run = replace(run, plan=self._config.steps or run.plan)
            await self._disk.retry_until_written(partial(self._save, run))

    async def finish(self, steps: int, members: Sequence[Contribution]) -> None:
        """Record that this member has the final model, after this many steps of its own."""
        async with self._record_lock:
            self.is_finished = True
            finish = partial(
                mark_finished, self.run, steps=steps, is_planned=True, final_members=members
            )
            await self._disk.retry_until_written(finish)

    def _save(self, run: Run) -> None:
        others = [
            each for each in read_runs(self._config.data_dir) if each.directory != run.directory
        ]
        order = max(run.order, others[-1].order + 1 if others else 0)
        digest = run.initial_digest or _hash_weights(run)
        run = replace(run, order=order, initial_digest=digest)
        if run != self.run:
            save_run(run)
            self.run = run

    async def begin(self) -> None:
        """Record that training begins, and drop the ledgers of old runs."""
        if self.is_finished:
            return
        await self.record(RunState.ALONE)
        with suppress(OSError):  # The next start tries again.
            for run in await self._disk.run(partial(archive_old_runs, self._config.data_dir)):
                log.info("dropped the ledger of the run '%s'; its final model stays", run.label)


def check_not_refused(driver: CoreDriver) -> None:
    """Raise `ConfigError` if settings or versions differ, because waiting does not help then."""
    for refusal in driver.refusals.values():
        if refusal.kind in (RefusalKind.HANDSHAKE, RefusalKind.BANNED):
            raise ConfigError(printable(refusal.reason), code=ErrorCode.JOIN_REFUSED)


def _kind_of(config: Config) -> RunKind:
    if config.steps:
        return RunKind.PLANNED
    return RunKind.ANY if config.evaluate_only else RunKind.OPEN_ENDED


def _has_weights(run: Run) -> bool:
    return (run.directory / INITIAL_WEIGHTS_FILE).exists()


def _hash_weights(run: Run) -> bytes:
    with suppress(FileNotFoundError), (run.directory / INITIAL_WEIGHTS_FILE).open("rb") as file:
        return file_digest(file, "sha256").digest()
    return b""


def _quarantine_damaged_weights(run: Run) -> None:
    path = run.directory / INITIAL_WEIGHTS_FILE
    with suppress(OSError):  # The trainer reports a file that it can't read.
        if run.initial_digest and _hash_weights(run) not in (b"", run.initial_digest):
            durable.rename(path, durable.quarantine_path(path))
            log.warning("%s was damaged; it is fetched from a member, or built again", path)


def _copy_checkpoints(source: Run, target: Run) -> None:
    shutil.copytree(
        source.directory / checkpoints.DIRECTORY, target.directory / checkpoints.DIRECTORY
    )


def _find_final_model(run: Run) -> Path | None:
    return checkpoints.Checkpoints(run.directory, warnings=[]).newest_path
