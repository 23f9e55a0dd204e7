"""Take a starting member into a run: resume one, join that of another member, or start one.

This collects the facts for `decide_start`, and carries out its decision. If that needs the other
members' notices, the node goes online first, with a core that has no model yet.
"""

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
from hashlib import sha256
from pathlib import Path
from typing import Any, Literal

from p2pnode.config.config import Config, command
from p2pnode.errors import ConfigError, ErrorCode, split_hints, with_hints
from p2pnode.ipc.messages import FitsRun, PrepareRun, Ready
from p2pnode.network.access.joining import explain_refusal
from p2pnode.network.access.policy import Access, OpenAccess
from p2pnode.network.transport import FetchResult, RunOffer, Transport, WeightsRequest
from p2pnode.node.driver import CoreDriver
from p2pnode.node.persistence.disk_writer import DiskWriter
from p2pnode.node.startup import refusals
from p2pnode.node.startup.patience import (
    CONNECT_S_MAX,
    CONNECT_S_MIN,
    POLL_INTERVAL_S,
    Notify,
    Patience,
    count_chunks,
    describe_download,
    describe_elsewhere,
    describe_missing,
)
from p2pnode.node.startup.start_rules import (
    Begin,
    Join,
    Recall,
    Reported,
    Resume,
    Stated,
    Stored,
    Wait,
    decide_start,
    find_previous,
    needs_reports,
    propose,
)
from p2pnode.notices import printable
from p2pnode.paths import exists
from p2pnode.protocols.api.events import RunChanged
from p2pnode.protocols.api.jobs import Request
from p2pnode.protocols.api.model_state import Pace
from p2pnode.protocols.core.status import CoreStatus
from p2pnode.protocols.encoding.metadata import Metadata
from p2pnode.protocols.membership.rollback import find_successors, has_valid_order
from p2pnode.protocols.membership.run_choice import Follow, is_on_the_way, may_meet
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
from p2pnode.protocols.wire.quoting import list_names
from p2pnode.status.holdup import GET_FINAL_MODEL
from p2pnode.status.node import RefusalKind
from p2pnode.status.reach import describe_no_response, list_endpoints
from p2pnode.storage import checkpoints, durable
from p2pnode.storage.directory import INITIAL_WEIGHTS_FILE, METADATA_FILE, unusable_directory
from p2pnode.storage.gradient_terms import GradientTerms, check_terms
from p2pnode.storage.ledger_store import has_intact_sum
from p2pnode.storage.metadata import header_with, stored_metadata
from p2pnode.storage.runs import (
    Run,
    RunEnd,
    RunState,
    archive_old_runs,
    create_run,
    find_run,
    has_intact_weights,
    hash_weights,
    last_checkpoint,
    mark_finished,
    read_rollback,
    read_runs,
    save_rollback,
    save_run,
)

log = logging.getLogger(__name__)

DAEMON_WAIT_S = 60.0  # Without progress. A daemon then trains alone.
# For the next member to come at step 0, if a quorum could resume without it.
RETURN_S_MAX = 30.0
FETCH_RETRY_S = 1.0
ROLLBACK_POLL_S = 1.0
# A refusal must persist, because a member that stops during the handshake also seems to refuse.
REFUSED_S_MIN = 2.0


def _log(line: str, /, *hints: str) -> None:
    log.info("%s", with_hints(line, *hints))


@dataclass(frozen=True, slots=True, kw_only=True)
class RunRequest:
    """How a node enters a run. The defaults are those of a daemon.

    Attributes:
        continue_finished: See `StartNode`, also for the fields up to `gradient_bytes`.
        header: Holds the metadata that this member proposes, if it has any yet.
        notify: Shows a line to the user.
        ask_loop: Passes a request to the training loop. None for a task, whose model does not exist
            until the run is chosen.
    """

    continue_finished: bool = True
    min_members: int = 1
    timeout_s: float = DAEMON_WAIT_S
    resume_step: int | Literal["run"] = "run"
    is_next_trial: bool = False
    covers_plan: bool = True
    gradient_terms: GradientTerms | None = None
    gradient_bytes: int = 0
    header: bytes = b""
    notify: Notify = _log
    ask_loop: Callable[[Request[Any]], Awaitable[Any]] | None = None


def derived_run_id(name: str) -> bytes:
    """Return an id on which members agree without meeting, as daemons must."""
    return sha256(b"p2pnode/1 run" + name.encode()).digest()[:RUN_BYTES]


class RunEntry:
    """Chooses the run of one start, and keeps its record. Call `read_stored` first.

    Attributes:
        run: The chosen run.
        notice: What the other members know about it.
        is_resumed: True if this member has been in the run before.
        last_plan: Its plan at that time, if this start has changed it, and otherwise 0.
        has_leader: True if this member follows another into the run.
        may_have_peers: False if it has looked for other members of the run, and found none.
        has_final_model: True if the run has ended for all, and this member only passes that on.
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
        self.last_plan = 0
        self.has_leader = False
        self.is_rolled_back = False
        self._order = NO_ROLLBACK  # What `read_rollback` returned when the run was entered.
        self.may_have_peers = not (isinstance(access, Access) and access.is_alone)
        self.has_final_model = False
        self._config = config
        self._disk = disk
        self._access = access
        self._driver = driver
        self._is_loop = request.ask_loop is not None
        self._swarm_id = access.roster.swarm_id
        self._stored = Stored(
            data_dir=config.data_dir,
            runs=[run for run in read_runs(config.data_dir) if run.swarm_id == self._swarm_id],
            is_guest=isinstance(access, Access) and not access.keyring.created,
        )
        self._stated = Stated(
            name=config.run,
            plan=config.steps,
            resume_step=request.resume_step,
            continue_finished=request.continue_finished,
            min_members=request.min_members,
            serve=config.serve,
            is_script=self._is_loop,
            trains=not config.evaluate_only,
            is_next_trial=request.is_next_trial,
            may_start_over=request.covers_plan,
            may_begin=not (config.mode == "scalars" and self._stored.is_guest),
        )
        self._transport: Transport | None = None  # Set while the initial weights are missing.
        self._first_refusals: dict[PeerId, float] = {}
        self._schema = b""
        self._record_lock = asyncio.Lock()
        self.notice = self._proposal

    # The facts

    async def read_stored(self) -> None:
        """Look for the run to which this start may refer."""
        runs = self._stored.runs
        run = find_run(runs, None if self._stated.takes_any else self._stated.name)
        if run is None:
            return
        ordered = read_rollback(run).run  # The creator has the run of its own rollback already.
        run = next((each for each in reversed(runs) if each.id == ordered), run)
        stored = replace(self._stored, run=run, rollback=read_rollback(run))
        if find_previous(stored, self._stated) is not None:
            await asyncio.to_thread(_quarantine_damaged_weights, run)
            stored = replace(
                stored,
                fits=await self._fits(run),
                has_weights=_has_weights(run),
                has_result=await asyncio.to_thread(self._has_result, run),
            )
        self._stored = stored
        self.notice = self._proposal

    def _has_result(self, run: Run) -> bool:
        """Return False, and warn, if a run's final model can't be passed on because of damage."""
        if run.end is not RunEnd.FINAL or run.is_archived:
            return True
        try:
            last_checkpoint(run)
        except OSError as error:
            damage = str(error)
        else:
            if self._config.mode_spec.exchanges_models or has_intact_sum(run.directory):
                return True
            damage = "its ledger checkpoint is damaged or missing"
        log.warning("the final model of the run '%s' can't be passed on: %s", run.label, damage)
        return False

    async def _fits(self, run: Run) -> bool:
        request = self.request
        if request.ask_loop is None or await request.ask_loop(FitsRun(run.directory)):
            return True
        request.notify(f"not resuming the run '{run.label}', whose model or metadata differs")
        return False

    @property
    def _proposal(self) -> RunNotice:
        config = self._config
        name = truncate_text(printable(config.name), RUN_NAME_BYTES_MAX)
        notice = propose(self._stored, self._stated)
        return replace(notice, member=name if config.share_status else "")

    @property
    def _previous(self) -> Run | None:
        return find_previous(self._stored, self._stated)

    @property
    def is_starter(self) -> bool:
        """True if this member has started the run. A creator resumes the run of its rollback."""
        return not self.has_leader and (self._is_creator or not self.is_resumed)

    @property
    def may_be_stale(self) -> bool:
        """False if no peer has updates yet."""
        if self.has_leader or self.is_resumed:
            return True
        # A guest daemon may have guessed the id of a run that its peers have begun.
        return not (self._is_loop or self._is_creator)

    @property
    def repeats_setup_check(self) -> bool:
        """True if the user may have edited the script since it passed that check."""
        return self._stated.resume_step == 0 or bool(self.run.earlier_plans)

    @property
    def _is_creator(self) -> bool:
        return isinstance(self._access, Access) and not self._stored.is_guest

    # Choosing

    def _decide(self, reported: Reported | None) -> Resume | Begin | Join | Follow | Wait:
        decision = decide_start(self._stored, self._stated, reported)
        if isinstance(decision, ConfigError):
            raise decision
        if isinstance(decision, Recall):
            if self._stated.serve:
                label = decision.run.label
                self.request.notify(
                    f"not serving the run '{label}', whose ledger is no longer kept"
                )
            raise refusals.has_ended(decision.run)
        return decision

    async def enter_without_asking(self, *, can_ask: bool) -> bool:
        """Enter a run and return True, unless the other members have a say in the choice.

        Raises:
            ConfigError: The start is refused. With the code `RUN_FINISHED` and its directory as the
                subject: the run is finished, and this member can't pass on its final model.
        """
        if can_ask and self._has_members_to_ask and needs_reports(self._stored, self._stated):
            return False
        decision = self._decide(None)
        assert isinstance(decision, Resume | Begin), "without reports, there is nobody to wait for"
        await self._lead(decision)
        return True

    @property
    def _has_members_to_ask(self) -> bool:
        access = self._access
        if not isinstance(access, Access) or access.is_alone:
            return False  # An open swarm has no roster, and a lone creator has no members.
        if self._is_loop or self._previous:
            return True
        # A new daemon that has no address would only delay its start.
        return bool(access.join or self._disk.store.peers())

    async def ask_members(self, transport: Transport) -> None:
        """Choose a run together with the members that are online. The driver must have a core.

        Raises:
            ConfigError: The start is refused, a training loop has waited in vain, or the model is
                too large.
        """
        patience = Patience(self.request.notify, self.request.timeout_s)
        try:
            while isinstance(decision := await self._wait_for_decision(patience), Join):
                if await self._join(decision, transport):
                    return
                self._announce(self._proposal)
                patience.check(f"waiting for the run's weights from {decision.leader.name}")
                await asyncio.sleep(FETCH_RETRY_S)
            await self._lead(decision)
        except ConfigError as error:
            if self._is_loop or error.code is not ErrorCode.JOIN_TIMED_OUT:
                raise
            log.warning("%s", with_hints(f"training alone: {error.headline}", *error.hints))
            await self.enter_without_asking(can_ask=False)
        finally:
            self._driver.join_attempts.end_wait()
        visitors = self._driver.snapshot().visitors
        if not any(is_on_the_way(self.notice, visitor) for visitor in visitors):
            self.may_have_peers = False
            for line in describe_elsewhere(self.notice, visitors):
                self.request.notify(printable(line))

    def _decline_to_start_over(self) -> None:
        self._stated = replace(self._stated, may_start_over=False)
        self._announce(self._proposal)

    async def _wait_for_decision(self, patience: Patience) -> Resume | Begin | Join:
        access = self._access
        assert isinstance(access, Access), "an open swarm is not asked"
        return_s = min(RETURN_S_MAX, self._config.patience_s, self.request.timeout_s / 2)
        started_at = time.monotonic()
        arrivals = {access.peer: started_at}
        while True:
            now = time.monotonic()
            core = self._driver.snapshot()
            for visitor in core.visitors:
                arrivals.setdefault(visitor.peer, now)
            reported = Reported(
                me=access.peer,
                roster=access.roster,
                visitors=core.visitors,
                has_heard_all=self._has_heard_all(core, now - started_at),
                expects_more=now < max(arrivals.values()) + return_s,
            )
            decision = self._decide(reported)
            if isinstance(decision, Resume | Begin | Join):
                self._driver.join_attempts.proceed = None  # It is too late for that.
                return decision
            if message := self._describe_wait(decision, access, core):
                proceed = self._decline_to_start_over if decision is Wait.RETURN else None
                self._driver.join_attempts.record_wait(access, split_hints(message)[0], proceed)
                patience.check(message)
            await asyncio.sleep(POLL_INTERVAL_S)

    def _describe_wait(self, wait: Follow | Wait, access: Access, core: CoreStatus) -> str:
        """Return a line with its hints, if any. Raises `ConfigError` if waiting cannot help."""
        match wait:
            case Follow(leader):
                return f"waiting for {leader.name} to start the run"
            case Wait.ADMISSION:
                return f"waiting for a member of the swarm: {self._find_obstacle(access)}"
            case Wait.CREATOR:
                self._driver.check_not_refused()
                return "waiting for the swarm's creator to start the run"
            case Wait.PARTNER:
                self._driver.check_not_refused({RefusalKind.BANNED})
                return self._describe_wait_for_partner(core)
            case Wait.RETURN:
                self._driver.check_not_refused({RefusalKind.BANNED})
                return self._describe_wait_for_return(core)
            case Wait.REPORTS:
                return ""

    def _describe_wait_for_return(self, core: CoreStatus) -> str:
        choosing = (each for each in core.visitors if each.notice.stage is RunStage.CHOOSING)
        here = [each.name for each in choosing if may_meet(self.notice, each)]
        others = f"members other than {list_names(here)}" if here else "other members"
        proceed = command("proceed", self._config.data_dir)
        return with_hints(
            f"waiting for the interrupted run's {others}",
            "start the scripts at the other sites (the run starts over if all begin at step 0)",
            *([] if core.visitors else [GET_FINAL_MODEL]),
            f"to continue from its old weights instead, run {proceed}",
        )

    def _describe_wait_for_partner(self, core: CoreStatus) -> str:
        text = describe_missing(self.notice, core.visitors, 1, self.request.min_members)
        if any(each.kind is RefusalKind.NOT_ADMITTED for each in self._driver.refusals.values()):
            cause, hint = explain_refusal(self._access)
            return with_hints(f"{text}, but a member has refused this node: {cause}", hint)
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

    def _find_obstacle(self, access: Access) -> str:
        """Return why no member is connected. Raises `ConfigError` if waiting cannot help."""
        self._driver.check_not_refused()
        for peer, refusal in self._driver.refusals.items():
            if refusal.kind is RefusalKind.NOT_ADMITTED:
                cause, hint = explain_refusal(access)
                problem = with_hints(f"a member has refused this node: {cause}", hint)
                refused_s = refusal.at - self._first_refusals.setdefault(peer, refusal.at)
                if refused_s >= REFUSED_S_MIN:
                    raise ConfigError(problem, code=ErrorCode.JOIN_REFUSED)
                return problem
        if (invitation := access.unused_invitation) is None:
            return f"no member responds at {list_endpoints(access.join) or 'any known address'}"
        return describe_no_response(invitation, uses_public_network=self._config.public_network)

    # Entering

    async def _lead(self, decision: Resume | Begin) -> None:
        self.has_leader = False
        self._transport = None
        if isinstance(decision, Resume):
            self.has_final_model = decision.has_final_model
            await self._reopen(decision.run)
            await self._prepare_loop()
            return
        name = self.notice.name
        run_id = secrets.token_bytes(RUN_BYTES) if self._is_loop else derived_run_id(name)
        await self._create(name, run_id, abandoned=decision.abandoned)
        await self._prepare_loop(await self._find_starting_weights(decision))

    async def _find_starting_weights(self, begin: Begin) -> Path | None:
        """Return the file that takes the place of the member's own weights, if any."""
        if begin.abandoned is not None and self._stated.continue_finished:
            path = begin.abandoned.directory / INITIAL_WEIGHTS_FILE
            return path if self._stored.has_weights else None
        if begin.continued is None:
            return None
        final_model = await self._on_disk(partial(_find_final_model, begin.continued))
        if not self._config.steps:  # A plan counts from 0, not from the old run's steps.
            await self._on_disk(partial(_copy_checkpoints, begin.continued, self.run))
        return final_model

    async def _join(self, join: Join, transport: Transport) -> bool:
        """Enter a leader's run. Return False if its weights or its metadata did not arrive."""
        leader = join.leader.notice
        known = join.known
        self.has_leader = True
        self._transport = None if known is not None and _has_weights(known) else transport
        if known is not None:
            await self._reopen(known)
        else:
            is_ordered = has_valid_order(join.leader, self._access.roster)
            order = leader.rollback if is_ordered else NO_ROLLBACK
            await self._create(leader.name, leader.run, abandoned=join.abandoned, order=order)
        self.notice = replace(self.notice, kind=self.notice.kind or leader.kind)
        await self._prepare_loop()
        result = await self._fetch(is_header_only=not self._is_loop)
        return result is not FetchResult.UNAVAILABLE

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
                "the model to which the swarm was rolled back did not arrive",
                "start again",
                code=ErrorCode.JOIN_TIMED_OUT,
            )
        if result is FetchResult.UNAVAILABLE:
            log.warning("the run's initial weights did not arrive; starting from the task's own")
        return result is FetchResult.DOWNLOADED

    async def check_rebuilt_weights(self) -> None:
        """Raise `ConfigError` if the member's own weights have replaced damaged initial weights."""
        if await asyncio.to_thread(has_intact_weights, self.run):
            return
        path = self.run.directory / INITIAL_WEIGHTS_FILE
        await self._on_disk(partial(durable.unlink, path))
        raise ConfigError(
            f"{path} is damaged or missing, and this member can't build it again",
            "start again while another member is online, which then supplies it",
            "restore it",
            "export the model, and begin a run with another name from that",
            code=ErrorCode.DAMAGED_FILE,
            subject=str(path),
        )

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
                    f"the run's model is larger than limits '{self._config.limits}' allow",
                    "use the same limits as the other members",
                    code=ErrorCode.MODEL_EXCEEDS_LIMITS,
                    subject="limits",
                )
            if result is FetchResult.UNAVAILABLE:
                continue
            ordered = b"" if is_header_only else self.notice.rollback.weights
            if not ordered or ordered == await asyncio.to_thread(hash_weights, self.run):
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

    async def _reopen(self, run: Run) -> None:
        self.is_resumed = True
        if run.is_over or self.notice.kind is RunKind.UNKNOWN:
            self.notice = replace(self.notice, kind=run.kind)
        self._announce_start(run.name, run.id, read_rollback(run), run.abandoned)
        plan = self._config.steps
        if run.plan and plan not in (0, run.plan) and not run.is_finished:
            if _has_weights(run):  # A plan that is refused must not be recorded.
                check_terms(self.request.gradient_terms, run.directory, is_loop=self._is_loop)
            self.last_plan = run.plan
            earlier_plans = tuple(dict.fromkeys((*run.earlier_plans, run.plan)))
            run = replace(run, plan=plan, earlier_plans=earlier_plans)
            await self._on_disk(partial(save_run, run))
        self.run = run

    async def _create(
        self,
        name: str,
        run_id: bytes,
        *,
        abandoned: Run | None,
        order: RollbackOrder = NO_ROLLBACK,
    ) -> None:
        self.is_resumed = False
        attempts = (*abandoned.abandoned, abandoned.id)[-FINISHED_RUNS_MAX:] if abandoned else ()
        self._announce_start(name, run_id, order, attempts)
        data_dir = self._config.data_dir
        create = partial(create_run, data_dir, name=name, run_id=run_id, swarm_id=self._swarm_id)
        is_successor = self._stated.has_checkpoint and self._previous is None
        run = await self._on_disk(create)
        # `record` saves these.
        self.run = replace(
            run, kind=self.notice.kind, abandoned=attempts, is_successor=is_successor
        )
        if order.run:
            await self._on_disk(partial(save_rollback, self.run, order))

    async def _on_disk[T](self, work: Callable[[], T]) -> T:
        try:
            return await self._disk.run(work)
        except OSError as error:
            raise unusable_directory(self._config.data_dir, error) from None

    async def _prepare_loop(self, weights: Path | None = None) -> None:
        if (ask_loop := self.request.ask_loop) is not None:
            await ask_loop(PrepareRun(self.run.directory, weights, has_leader=self.has_leader))

    def _announce_start(
        self, name: str, run_id: bytes, order: RollbackOrder, abandoned: tuple[bytes, ...]
    ) -> None:
        self._order = order
        notice = replace(
            self.notice,
            stage=RunStage.STARTING,
            name=name,
            run=run_id,
            takes_any=False,
            rollback=order if order.run == run_id else NO_ROLLBACK,
            abandoned=abandoned,
        )
        self._announce(notice)

    def _announce(self, notice: RunNotice) -> None:
        self.notice = notice
        self._driver.post_event(RunChanged(notice))

    def on_trainer_ready(self, ready: Ready, schema: bytes, transport: Transport) -> None:
        """Serve the initial weights. `schema` is the digest that the core is going to have.

        Raises:
            ConfigError: They may hold steps beyond the privacy budget, which a loop can take. Or
                this member and the run differ in how they share gradients.
        """
        if self._stated.trains and not self.has_final_model:
            check_terms(self.request.gradient_terms, self.run.directory, is_loop=self._is_loop)
        is_spent = ready.spent is not None and ready.spent.is_over
        if is_spent and self._is_loop and not (self.has_leader or self.is_resumed):
            raise ConfigError(
                "this member has spent its privacy budget, which holds across runs, so it can't "
                "supply initial weights",
                "let another member start the run",
                "raise epsilon",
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
        self._report_left_run()

    def _report_left_run(self) -> None:
        previous = self._previous
        if previous is None or previous.is_closed or previous.directory == self.run.directory:
            return
        if previous.id in self.run.abandoned:
            export = f"export earlier.safetensors --run {previous.directory.name}"
            self.request.notify(
                "starting over, because all members of the interrupted run are at step 0",
                f"to get its model, run {command(export, self._config.data_dir)}",
            )
        else:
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
            if self.has_final_model:
                return
            if state is RunState.ALONE and self.run.state is RunState.SHARED:
                state = RunState.SHARED
            run = replace(self.run, state=state, kind=self.notice.kind, schema=self._schema)
            if run.end is RunEnd.LEFT:  # It has returned.
                run = replace(run, end=RunEnd.NONE)
            if self._stated.kind is not RunKind.UNKNOWN:
                run = replace(run, plan=self._stated.plan)
            await self._disk.retry_until_written(partial(self._save, run))

    async def record_pace(self, pace: Pace) -> None:
        """Save what the members have established: the run's kind, its partners and its end."""
        if pace.kind is not self.notice.kind:  # The first member that trains has come.
            self._announce(replace(self.notice, kind=pace.kind))
        async with self._record_lock:
            partners = tuple(sorted({*self.run.partners, *pace.partners}))
            end = RunEnd.AGREED if pace.has_ended_for_all else self.run.end
            run = replace(self.run, kind=pace.kind, partners=partners, end=end)
            if run != self.run and not self.has_final_model:
                await self._disk.retry_until_written(partial(self._save, run))

    async def finish(self, steps: int, members: Sequence[Contribution]) -> None:
        """Record that this member has the final model, after this many steps of its own."""
        async with self._record_lock:
            self.has_final_model = True
            finish = partial(mark_finished, self.run, steps=steps, final_members=members)
            await self._disk.retry_until_written(finish)

    def _save(self, run: Run) -> None:
        others = [
            each for each in read_runs(self._config.data_dir) if each.directory != run.directory
        ]
        order = max(run.order, others[-1].order + 1 if others else 0)
        digest = run.initial_digest or hash_weights(run)
        run = replace(run, order=order, initial_digest=digest)
        if run != self.run:
            save_run(run)
            self.run = run

    async def begin(self) -> None:
        """Record that training begins, and drop the ledgers of old runs."""
        if self.has_final_model:
            return
        await self.record(RunState.ALONE)
        with suppress(OSError):  # The next start tries again.
            for run in await self._disk.run(partial(archive_old_runs, self._config.data_dir)):
                log.info("dropped the ledger of the run '%s'; its final model stays", run.label)


def _has_weights(run: Run) -> bool:
    return exists(run.directory / INITIAL_WEIGHTS_FILE)


def _quarantine_damaged_weights(run: Run) -> None:
    path = run.directory / INITIAL_WEIGHTS_FILE
    with suppress(OSError):  # The trainer reports a file that it can't read.
        if not has_intact_weights(run):
            durable.rename(path, durable.quarantine_path(path))
            log.warning("%s was damaged; it is fetched from a member, or built again", path)


def _copy_checkpoints(source: Run, target: Run) -> None:
    shutil.copytree(
        source.directory / checkpoints.DIRECTORY, target.directory / checkpoints.DIRECTORY
    )


def _find_final_model(run: Run) -> Path | None:
    try:
        return checkpoints.checkpoint_path(run.directory, last_checkpoint(run))
    except FileNotFoundError:
        return None
    except checkpoints.DamagedCheckpointError as error:
        raise ConfigError(
            f"the run '{run.label}' can't be continued: {error}",
            "get its model with `p2pnode export` at another member, or with `--older` here",
            "then load that model, and begin a run with another name",
            code=ErrorCode.DAMAGED_FILE,
            subject=str(run.directory),
        ) from None
