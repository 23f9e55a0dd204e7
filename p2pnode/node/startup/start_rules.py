"""Decide what a start means, from what is stored, what the user states and what peers report.

`decide_start` is a pure function, and `run_entry` carries out its decision. The guide to runs shows
the rules as a table. `choose_run` finds the leader among the members that these rules leave.

A planned run *starts over* if all its members wait at step 0. Each member checks that for itself,
against the partners that it has stored. It takes only the swarm's creator's word for it, because
guests may not reach each other, and the creator could order a rollback anyway.
"""

from collections.abc import Sequence
from dataclasses import dataclass, replace
from enum import Enum, auto
from pathlib import Path
from typing import Literal

from p2pnode.errors import ConfigError
from p2pnode.node.startup import refusals
from p2pnode.protocols.membership.rollback import find_successors
from p2pnode.protocols.membership.roster import Roster
from p2pnode.protocols.membership.run_choice import Follow, Lead, choose_run, may_meet
from p2pnode.protocols.membership.visits import Visitor
from p2pnode.protocols.wire.identity import PeerId
from p2pnode.protocols.wire.limits import PLANNED_MEMBERS_MAX
from p2pnode.protocols.wire.messages import (
    FINISHED_RUNS_MAX,
    NO_ROLLBACK,
    RollbackOrder,
    RunKind,
    RunNotice,
    RunStage,
)
from p2pnode.storage.runs import Run, RunEnd, RunState, left_runs


@dataclass(frozen=True, slots=True, kw_only=True)
class Stored:
    """What a member's data directory holds.

    Attributes:
        runs: All runs of this swarm.
        run: The latest of them with the stated name, if any.
        fits: False if that has another model or other metadata.
        has_weights: True if its initial weights are intact.
        has_result: False if it is finished, but its final model or its sum is damaged.
        rollback: The order that has replaced it, or else the one that began it.
        is_guest: True if another member has created the swarm.
    """

    data_dir: Path
    runs: Sequence[Run] = ()
    run: Run | None = None
    fits: bool = True
    has_weights: bool = True
    has_result: bool = True
    rollback: RollbackOrder = NO_ROLLBACK
    is_guest: bool = False


@dataclass(frozen=True, slots=True, kw_only=True)
class Stated:
    """The arguments of `join`, or the settings of a daemon.

    Attributes:
        plan: 0 unless the member has a number of steps.
        may_start_over: False if its privacy budget can't cover the plan again, or a person has
            decided to resume.
        is_next_trial: True if the script has caught an error, and comes with a new model.
        may_begin: False if only the swarm's creator can begin a run, as in `scalars` mode.
    """

    name: str = ""
    plan: int = 0
    resume_step: int | Literal["run"] = "run"
    continue_finished: bool = False
    min_members: int = 1
    serve: bool = False
    is_script: bool = True
    trains: bool = True
    is_next_trial: bool = False
    may_start_over: bool = True
    may_begin: bool = True

    @property
    def kind(self) -> RunKind:
        """The kind of run that the member needs."""
        return RunKind.of(plan=self.plan, trains=self.trains)

    @property
    def has_checkpoint(self) -> bool:
        """True if the script resumes from a checkpoint of its own."""
        return self.resume_step not in (0, "run")

    @property
    def starts_over(self) -> bool:
        """True if the script would train from the beginning, if it were alone."""
        is_at_start = self.resume_step == 0 or (self.is_next_trial and not self.has_checkpoint)
        return is_at_start and bool(self.plan) and self.may_start_over

    @property
    def takes_any(self) -> bool:
        """True for a daemon that joins a run of any name."""
        return not (self.is_script or self.name)


@dataclass(frozen=True, slots=True, kw_only=True)
class Reported:
    """What the other members report to the member `me`.

    Attributes:
        has_heard_all: True if all that are online have probably reported.
        expects_more: True for a while after each arrival, because people start one by one.
    """

    me: PeerId
    roster: Roster
    visitors: Sequence[Visitor] = ()
    has_heard_all: bool = True
    expects_more: bool = False


@dataclass(frozen=True, slots=True)
class Resume:
    """Return to a stored run. If the member `has_final_model`, only to load and pass that on."""

    run: Run
    has_final_model: bool = False


@dataclass(frozen=True, slots=True)
class Recall:
    """Load the final model of a run, which can't be passed on any more."""

    run: Run


@dataclass(frozen=True, slots=True, kw_only=True)
class Begin:
    """Begin a new run, from the model of `continued`, or in place of the attempt `abandoned`."""

    continued: Run | None = None
    abandoned: Run | None = None


@dataclass(frozen=True, slots=True)
class Join:
    """Enter the run of `leader`, which is stored as `known`, or replaces `abandoned`."""

    leader: Visitor
    known: Run | None = None
    abandoned: Run | None = None


class Wait(Enum):
    """What a decision still needs."""

    REPORTS = auto()
    ADMISSION = auto()  # A new guest has reached no member yet.
    CREATOR = auto()
    PARTNER = auto()  # A new run needs a second member.
    RETURN = auto()  # The run starts over if its other members come at step 0 too.


# With `Follow`, the member waits until that leader is in its run. An error refuses the start.
Decision = Resume | Recall | Begin | Join | Follow | Wait | ConfigError


def decide_start(stored: Stored, stated: Stated, reported: Reported | None) -> Decision:
    """Return what a starting member does next. After a wait, call this again.

    Without `reported`, there is no other member, or nobody is asked; see `needs_reports`.
    """
    return _Start(stored, stated).decide(reported)


def needs_reports(stored: Stored, stated: Stated) -> bool:
    """Return True if the other members' notices can change the decision."""
    return _Start(stored, stated).needs_reports


def find_previous(stored: Stored, stated: Stated) -> Run | None:
    """Return the stored run if this start refers to it, and not to a new trial."""
    return _Start(stored, stated).previous


def propose(stored: Stored, stated: Stated) -> RunNotice:
    """Return what a starting member reports to the others."""
    return _Start(stored, stated).notice


class _Start:
    def __init__(self, stored: Stored, stated: Stated) -> None:
        self._stored = stored
        self._stated = stated
        run = stored.run
        self.previous = run if run is not None and self._refers_to(run) else None
        self.notice = self._make_notice()

    # What follows without the peers

    def _refers_to(self, run: Run) -> bool:
        stated = self._stated
        if not self._stored.fits:
            return False
        if stated.continue_finished or stated.has_checkpoint or self._stays_finished(run):
            return True  # The user has identified this run.
        if run.is_finished:
            return False
        # A member that has trained alone, and now wants partners, has only tried its script.
        return not (run.state is RunState.ALONE and stated.min_members > 1)

    def _is_rolled_back(self, run: Run) -> bool:
        return run.id in self._stored.rollback.replaces

    def _stays_finished(self, run: Run) -> bool:
        stated = self._stated
        if not run.is_finished or self._is_rolled_back(run):
            return False
        if stated.serve or not stated.is_script:
            return run.is_over
        return not stated.continue_finished and (run.keeps_name or stated.has_checkpoint)

    def _serves(self, run: Run) -> bool:
        if not (self._stored.has_weights and self._stored.has_result):
            return False  # It would pass on another model as the final one.
        return run.end is RunEnd.FINAL and not run.is_archived and self._stays_finished(run)

    def _can_enter(self, run: Run) -> bool:
        return self._serves(run) or not run.is_closed

    def _make_notice(self) -> RunNotice:
        stated = self._stated
        run = self.previous
        left = left_runs(self._stored.runs, continued=run)
        if run is not None and self._serves(run):  # The others can join it for its final model.
            left = [each for each in left if each.id != run.id]
        left = left[-FINISHED_RUNS_MAX:]
        notice = RunNotice(
            stage=RunStage.CHOOSING,
            name=stated.name if run is None else run.name,
            takes_any=stated.takes_any,
            left=tuple(each.id for each in left),
            ended=tuple(each.id for each in left if each.has_ended_for_all),
            kind=stated.kind,
            starts_over=stated.starts_over,
            trains=stated.trains,
        )
        if run is None or not self._can_enter(run) or self._is_rolled_back(run):
            return notice
        # The run of a rollback has initial weights that no script holds.
        is_kept = run.end is not RunEnd.NONE or bool(self._stored.rollback.run)
        return replace(
            notice,
            run=run.id,
            rollback=self._stored.rollback,
            is_shared=stated.has_checkpoint
            or (run.state is RunState.SHARED and not run.is_finished),
            abandoned=run.abandoned,
            starts_over=notice.starts_over and bool(run.plan) and not is_kept,
        )

    @property
    def _attempt(self) -> Run | None:
        """The run that this member would give up, if all others did."""
        return self.previous if self.notice.starts_over and self.notice.run else None

    def decide(self, reported: Reported | None) -> Decision:
        if (decision := self._decide_offline()) is not None:
            return decision
        if reported is not None:
            return self._decide_with(reported)
        return Begin(abandoned=self._attempt) if self._attempt else self._lead(self.previous)

    def _decide_offline(self) -> Recall | ConfigError | None:
        stated = self._stated
        run = self.previous
        if run is None:
            if stated.serve:
                return refusals.no_run_to_serve(self._stored.data_dir)
            is_other_model = stated.has_checkpoint and not self._stored.fits
            return self._no_run_to_resume() if is_other_model else None
        if self._serves(run):
            return None
        stays_finished = self._stays_finished(run)
        # A script goes on, because it may be a sweep that can serve its later runs.
        if stated.serve and not (stays_finished and stated.is_script):
            return refusals.no_run_to_serve(self._stored.data_dir)
        if stays_finished or (run.is_closed and not stated.is_script):
            return self._check_steps(run) or Recall(run)
        return None

    @property
    def needs_reports(self) -> bool:
        if self._decide_offline() is not None:
            return False
        run = self.previous
        if run is None or run.is_closed or not self._stored.has_weights:
            return True  # There is nothing to resume, and the others may have begun a run.
        if self._attempt or self._is_rolled_back(run):
            return True  # The others may have entered the run that replaces the stored run.
        if run.state is RunState.ALONE and self._stored.is_guest:
            return True  # A guest that has met nobody may have guessed the run, or its weights.
        return not self._stated.continue_finished  # The others may have finished the run.

    def _check_steps(self, run: Run) -> ConfigError | None:
        """Refuse a number of steps that does not fit the stored run."""
        stated = self._stated
        # Nobody else relies on the kind of a run that this member has had to itself.
        if stated.kind.excludes(run.kind) and run.state is RunState.SHARED and not run.is_over:
            return refusals.other_kind(stated.plan, is_script=stated.is_script)
        if not (run.plan and stated.plan) or stated.plan in (run.plan, *run.earlier_plans):
            return None
        is_ambiguous = stated.has_checkpoint or not stated.is_script
        if run.is_finished or is_ambiguous:
            return refusals.plan_changed(run, stated.plan, is_script=stated.is_script)
        return None

    def _no_run_to_resume(self) -> ConfigError:
        return refusals.no_run_to_resume(self._stated.resume_step, self._stored.data_dir)

    def _lead(self, run: Run | None) -> Resume | Begin | ConfigError:
        stated = self._stated
        if run is not None and self._can_enter(run):
            return self._check_steps(run) or Resume(run, has_final_model=self._serves(run))
        if stated.has_checkpoint and not (run is not None and stated.continue_finished):
            return self._no_run_to_resume()
        is_fresh = self.notice.starts_over and not stated.continue_finished
        return Begin(continued=None if is_fresh else run)

    # What follows from the peers' reports

    def _decide_with(self, reported: Reported) -> Decision:
        run = self.previous
        members = len(reported.roster.members)
        if run is None and self._stated.plan and members > PLANNED_MEMBERS_MAX:
            return refusals.too_many_members(members)
        if run is not None:
            successors = find_successors(run.id, reported.visitors, reported.roster)
            if successors or self._is_rolled_back(run):
                return self._choose(replace(self.notice, is_shared=False), successors, reported)
            if self._serves(run):
                return self._lead(run) if reported.has_heard_all else Wait.REPORTS
        visitors = self._possible_partners(reported)
        if run and not self._stated.trains and (ahead := self._find_ahead(run, visitors)):
            return self._follow_ahead(run, ahead, reported)
        if self._attempt and (decision := self._start_over(self._attempt, visitors, reported)):
            return decision
        if self._is_deserted(visitors, reported):
            return self._move_on(visitors, reported)
        return self._choose(self.notice, self._without_leavers(visitors, reported), reported)

    def _possible_partners(self, reported: Reported) -> list[Visitor]:
        """Return the members that are online, unless they are in a run that was rolled back."""
        replaced = self.notice.rollback.replaces
        partners = []
        for visitor in reported.visitors:
            other = visitor.notice
            if other.run in replaced and other.stage is RunStage.CHOOSING:  # It will follow.
                other = replace(other, run=b"", is_shared=False)
            is_replaced = other.run in replaced or find_successors(
                other.run, reported.visitors, reported.roster
            )
            is_here = visitor.absent_s is None and visitor.peer in reported.roster.members
            if is_here and not is_replaced:
                partners.append(replace(visitor, notice=other))
        return partners

    def _is_deserted(self, visitors: Sequence[Visitor], reported: Reported) -> bool:
        """Return True if all others have left a run that this member's user has not identified."""
        own = self.notice
        stated = self._stated
        if self.previous is None or not own.is_shared:
            return False  # It has no partners that could leave.
        if own.name or stated.has_checkpoint:
            return False  # The user has asked for this run, so moving on would lose it.
        members = set(reported.roster.members) - {reported.me}
        partners = members.intersection(self.previous.partners or members)
        leavers = {each.peer for each in visitors if own.run in each.notice.left}
        return bool(partners) and partners <= leavers and stated.may_begin

    def _move_on(self, visitors: Sequence[Visitor], reported: Reported) -> Decision:
        """Those that are still choosing expect a member with an interrupted run to lead."""
        entered = [each for each in visitors if each.notice.stage is not RunStage.CHOOSING]
        unbound = replace(self.notice, run=b"", is_shared=False)
        if any(may_meet(unbound, each) for each in entered):
            return self._choose(unbound, entered, reported)
        return Begin() if reported.has_heard_all else Wait.REPORTS

    def _without_leavers(self, visitors: Sequence[Visitor], reported: Reported) -> list[Visitor]:
        """Leave out those that have left this member's run, unless it must follow them."""
        own = self.notice
        if self.previous is None or not own.is_shared:
            return list(visitors)  # It has nobody to return to.
        staying = [each for each in visitors if own.run not in each.notice.left]
        if own.name or self._stated.has_checkpoint:
            return staying  # Its user has identified the run.
        partners = self.previous.partners
        if any(each.peer in partners and each.notice.run == own.run for each in visitors):
            return staying  # A partner is still in the run.
        # One that has merely left must not cost the others their run, and nor must a stranger.
        witnesses = {*partners, reported.roster.creator}
        ended = [
            each for each in visitors if each.peer in witnesses and own.run in each.notice.ended
        ]
        return staying + ended

    def _start_over(
        self, run: Run, visitors: Sequence[Visitor], reported: Reported
    ) -> Decision | None:
        """Apply the rule in the module docstring. Return None if the run goes on."""
        roster = reported.roster
        partners = {peer for peer in roster.members if peer in run.partners}
        # One that only evaluates has no say, and follows at its next start.
        visitors = [each for each in visitors if each.notice.trains or each.notice.run != run.id]
        here = [each for each in visitors if may_meet(self.notice, each)]
        ahead = self._find_ahead(run, here)
        willing = {each.peer for each in here if each in ahead or _gives_up(each.notice, run)}

        involved = {
            each.peer for each in here if each.peer in partners or each.notice.run == run.id
        }
        involved |= partners & {each.peer for each in visitors if run.id in each.notice.left}
        if not involved <= willing:
            # The others may be about to give up that trial too.
            return Wait.RETURN if self._stated.is_next_trial and reported.expects_more else None
        if not (partners <= willing or any(each.peer == roster.creator for each in ahead)):
            has_quorum = 1 + len(here) >= self._stated.min_members
            return None if has_quorum and not reported.expects_more else Wait.RETURN
        if ahead:
            return self._follow_ahead(run, ahead, reported)
        return self._choose(self.notice, visitors, reported, abandoned=run)

    def _find_ahead(self, run: Run, visitors: Sequence[Visitor]) -> list[Visitor]:
        """Return the members in a later attempt, including those that have no record of `run`."""
        here = [each for each in visitors if may_meet(self.notice, each)]
        later = {each.notice.run for each in here if run.id in each.notice.abandoned}
        return [each for each in here if each.notice.run in later - {run.id, b""}]

    def _follow_ahead(self, run: Run, ahead: Sequence[Visitor], reported: Reported) -> Decision:
        unbound = replace(self.notice, run=b"", is_shared=False)
        return self._choose(unbound, ahead, reported, abandoned=run)

    def _choose(
        self,
        notice: RunNotice,
        visitors: Sequence[Visitor],
        reported: Reported,
        *,
        abandoned: Run | None = None,
    ) -> Decision:
        me = Visitor(peer=reported.me, notice=notice)
        choice = choose_run(me, visitors, list(reported.roster.members))
        if isinstance(choice, Follow):
            is_ready = choice.leader.notice.stage is RunStage.TRAINING
            return self._join(choice.leader, abandoned, reported) if is_ready else choice
        if (wait := self._wait_of_leader(choice, reported)) is not None:
            return wait
        if abandoned is not None:
            return Begin(abandoned=abandoned)
        return self._lead(self.previous if choice.resumes or not notice.run else None)

    def _wait_of_leader(self, lead: Lead, reported: Reported) -> Wait | None:
        stored = self._stored
        stated = self._stated
        if stated.is_script and stored.is_guest and not (stored.runs or reported.visitors):
            return Wait.ADMISSION  # A run of its own would split the swarm that has invited it.
        if not stated.may_begin and (self.previous is None or not stored.has_weights):
            return Wait.CREATOR  # Only another member can give it initial weights.
        lacks_run = stated.has_checkpoint and self.previous is None  # It will be refused.
        if stated.min_members > 1 and not (lead.followers or lead.resumes or lacks_run):
            return Wait.PARTNER
        return None if reported.has_heard_all else Wait.REPORTS

    def _join(
        self, leader: Visitor, abandoned: Run | None, reported: Reported
    ) -> Join | ConfigError:
        stated = self._stated
        notices = (each.notice for each in reported.visitors)
        kinds = {each.kind for each in notices if _is_training_in(each, leader.notice.run)}
        if any(map(stated.kind.excludes, kinds)):
            return refusals.other_kind(stated.plan, is_script=stated.is_script)
        key = (leader.notice.run, leader.schema)
        same = [run for run in self._stored.runs if (run.id, run.schema) == key]
        if same and not same[-1].is_closed:
            return self._check_steps(same[-1]) or Join(leader, known=same[-1])
        if stated.has_checkpoint and self.previous is not None and not stated.continue_finished:
            return self._no_run_to_resume()  # The checkpoint is from another run.
        return Join(leader, abandoned=abandoned)


def _is_training_in(notice: RunNotice, run: bytes) -> bool:
    return notice.run == run and notice.stage is RunStage.TRAINING


def _gives_up(notice: RunNotice, run: Run) -> bool:
    """A named run stays finished, even if only one member has finished it."""
    stays_finished = bool(run.name) and run.id in notice.left
    return notice.stage is RunStage.CHOOSING and notice.starts_over and not stays_finished
