"""One run of `p2pnode train`: this member's part in the rounds that `rounds.py` describes.

The node holds back its updates, except for one in each round. Every member thus takes the same
steps and publishes as often, whatever its speed. The result is always the ledger's model, so a
member that arrives later gets the same one.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from dataclasses import replace
from typing import TYPE_CHECKING

import msgspec
import torch
from torch import Tensor
from torch.nn.utils import parameters_to_vector

from p2pnode.learning.privacy.statistics import COUNT_MIN
from p2pnode.loop.swarm import Swarm
from p2pnode.monitoring.progress import SwarmProgress
from p2pnode.notices import notify, printable
from p2pnode.protocols.api.events import Activity
from p2pnode.protocols.records.progress import MemberProgress
from p2pnode.recipes.examples import Examples
from p2pnode.recipes.optimization import Optimization, filled_up, mean_loss
from p2pnode.recipes.rounds import (
    TAG_BYTES,
    Progress,
    RoundReport,
    SchedulePhase,
    advance,
    count_departed,
    member_tag,
    tag_of,
)
from p2pnode.storage.directory import load_seed
from p2pnode.storage.durable import write_atomically

if TYPE_CHECKING:  # It needs the extra `train`.
    from p2pnode.recipes.description import TableDescription

REPORT_NOTICE = (
    "after each round, all members receive your validation loss and its number of examples, "
    "and your progress"
)
PROGRESS_FILE = "progress.json"
POLL_INTERVAL_S = 0.04
DELAYED_AFTER_S = 5.0
ABSENT_AFTER_S = 90.0  # Long enough for a member to restart. Not tuned.
RETURN_FRACTION = 0.5  # Per round. A whole jump could be taken for a loaded checkpoint.
SNAPSHOTS_MAX = 16


class Delays:
    """Times each member separately, so that one that is briefly behind is not taken for absent."""

    def __init__(self) -> None:
        self._since: dict[str, float] = {}

    def update(self, behind: list[str], *, now: float) -> list[str]:
        """Return the members that have been `behind` in every call for `ABSENT_AFTER_S`."""
        self._since = {name: self._since.get(name, now) for name in behind}
        return [name for name in behind if now - self._since[name] > ABSENT_AFTER_S]


class SupervisedSession:
    """Trains a swarm's model on local examples, in lock step with the other members.

    Args:
        swarm: The swarm handle.
        description: The swarm's description.
        training: The training examples, or None if this member only evaluates.
        validation: The held-out examples.
        round_steps: The steps of a round, which must be the same on all members.
        members: The number of training members to wait for before the first round.
        seed: Determines the batches.
        warn: Shows a message to the user.

    Attributes:
        progress: Where the swarm's training stands.
        waiting_for: The members that this member is waiting for.
    """

    def __init__(
        self,
        swarm: Swarm,
        description: TableDescription,
        *,
        training: Examples | None,
        validation: Examples,
        round_steps: int,
        members: int,
        seed: int,
        warn: Callable[[str], None] = notify,
    ) -> None:
        swarm.hold()
        self.swarm = swarm
        self.warn = warn
        self.waiting_for: list[str] = []
        self._description = description
        self._validation = validation
        self._round_steps = round_steps
        self._optimization = None
        if training is not None:
            notify(REPORT_NOTICE)
            self._validation = filled_up(validation, training)
            seed += swarm.steps
            self._optimization = Optimization(description, swarm.model, training, seed=seed)
        digest = b"" if training is None else training.digest() + validation.digest()
        secret = load_seed(swarm.directory)
        self._member = member_tag(swarm.progress().own.id, digest, secret=secret)
        self._progress_path = swarm.run.directory / PROGRESS_FILE
        self.progress = self._read_progress()
        self._expected = 1 if training is None else len(self.progress.roster) or members
        self._report: RoundReport | None = None
        self._snapshots: dict[int, Tensor] = {}  # Recent shared models and the best, by tag.
        self._absent: dict[str, RoundReport] = {}  # The last report of each, by id.
        self._delays = Delays()
        self._waiting_since = time.monotonic()

    @property
    def model_tag(self) -> int | None:
        """Identifies the shared model that was evaluated last."""
        return None if self._report is None else self._report.model

    @property
    def is_delayed(self) -> bool:
        """True if this member has been waiting for others much longer than a round takes."""
        return bool(self.waiting_for) and time.monotonic() - self._waiting_since > DELAYED_AFTER_S

    def trainers(self) -> list[str]:
        """Return the names of the members that are known to train, or to have trained."""
        own = [self.swarm.status().name] if self._optimization else []
        others = _read_reports(self.swarm.progress())
        return own + sorted(printable(member.name) for member in others)

    def poll(self) -> bool:
        """Take part in the next round if it has begun, and otherwise wait briefly.

        Returns:
            True if training has finished, and all members that are present hold the same model.

        Raises:
            ConfigError: Training has diverged.
            NotRunning: The node has stopped.
        """
        own = self._evaluate()
        members = self.swarm.progress()
        others = _read_reports(members)
        newest = max((own, *others.values()), key=lambda report: report.progress.round).progress
        if newest.round == self.progress.round and (reports := self._collect(own, others, members)):
            newest = advance(reports) if self._optimization else self.progress
            if newest.round == self.progress.round and newest.phase is SchedulePhase.FINISHED:
                self._waiting_since = time.monotonic()
                return True
        if newest.round > self.progress.round:
            self._begin_round(newest)
        else:
            self.swarm.idle(POLL_INTERVAL_S)
        return False

    # Reports

    def _evaluate(self) -> RoundReport:
        """Return this member's report on the shared model, and publish it if it is new."""
        model = self.swarm.model
        with self.swarm.shared():
            weights = self._shared_weights()
            tag = tag_of(weights.numpy().tobytes())
            if self._report and (self._report.model, self._report.progress) == (tag, self.progress):
                return self._report
            loss = mean_loss(self._description, model, self._validation)
        self._snapshots[tag] = weights
        for old in list(self._snapshots)[:-SNAPSHOTS_MAX]:
            if old != self.progress.best_model:
                del self._snapshots[old]
        count = len(self._validation) if len(self._validation) >= COUNT_MIN else 0
        self._report = RoundReport(
            progress=self.progress,
            member=self._member,
            model=tag,
            loss_sum=loss * count,
            count=count,
        )
        self._publish(self._report)
        return self._report

    def _publish(self, report: RoundReport) -> None:
        trains = self._optimization is not None
        is_finished = self.progress.phase is SchedulePhase.FINISHED
        activity = Activity.SATISFIED if is_finished else Activity.WAITING
        self.swarm.report_progress(
            activity if trains else Activity.EVALUATING,
            model=report.model.to_bytes(TAG_BYTES),
            round=self.progress.round,
            detail=report.encode() if trains else b"",
        )

    def _collect(
        self, own: RoundReport, others: dict[MemberProgress, RoundReport], members: SwarmProgress
    ) -> list[RoundReport] | None:
        """Return the reports of all members that are present, once they agree with `own`."""
        present = {
            member.id: report
            for member, report in others.items()
            if not member.has_left and self._absent.get(member.id) != report
        }
        agreement = members.agreement(present)
        waiting = {*agreement.unfinished, *agreement.differing}
        behind = {member.id: printable(member.name) for member in others if member.id in waiting}
        unseen = self._expected - len(others) - (self._optimization is not None)
        if own.progress.phase is SchedulePhase.FINISHED and own.member in own.progress.roster:
            unseen = 0
        if unseen > 0:
            behind[f"{unseen} unseen"] = f"{unseen} not connected yet"
        self.waiting_for = sorted(behind.values())
        overdue = self._delays.update(list(behind), now=time.monotonic())
        if not self.waiting_for:
            return [own, *present.values()]
        if overdue:
            names = ", ".join(behind[key] for key in overdue)
            self.warn(
                f"warning: continuing without {names} after {ABSENT_AFTER_S:.0f} s; "
                "training starts again when they return"
            )
            self._absent |= {key: present[key] for key in overdue if key in present}
            self._expected = 0
            self._waiting_since = time.monotonic()
        return None

    # Rounds

    def _begin_round(self, progress: Progress) -> None:
        self._delays = Delays()
        old = self.progress
        self.progress = progress
        self._expected = min(self._expected, len(progress.roster))
        with_this_member = replace(progress, roster=progress.roster | {self._member})
        if departed := count_departed(old, with_this_member):
            self.warn(
                f"warning: training continues without {departed} of {len(old.roster)} members, so "
                "the model may forget their data until they return with --continue"
            )
        if self._optimization is not None and progress.phase is not SchedulePhase.FINISHED:
            self._take_steps(self._optimization)
            self.swarm.publish()
        saved = msgspec.json.encode(progress)
        write_atomically(self._progress_path, saved)
        self._waiting_since = time.monotonic()

    def _take_steps(self, optimization: Optimization) -> None:
        shared = self._settled_weights()
        if self.progress.phase is SchedulePhase.TRAINING:
            optimization.run_round(
                self._round_steps,
                rate=self.progress.rate,
                loss=self.progress.loss,
                on_step=self.swarm.step,
            )
            return
        best = self._snapshots.get(self.progress.best_model, shared)  # A restart loses it.
        self._load(shared.lerp(best, RETURN_FRACTION))
        for _ in range(self._round_steps):  # An update without steps would count as the last one.
            self.swarm.step()

    def _settled_weights(self) -> Tensor:
        """Return the shared weights once `idle` has no more updates to add to the local model."""
        weights = self._shared_weights()
        for _ in range(1 + len(self.progress.roster)):
            self.swarm.idle(POLL_INTERVAL_S / 2)
            earlier, weights = weights, self._shared_weights()
            if torch.equal(earlier, weights):
                break
        return weights

    def _shared_weights(self) -> Tensor:
        with self.swarm.shared():
            return parameters_to_vector(self.swarm.model.parameters()).detach()

    def _load(self, weights: Tensor) -> None:
        parameters = list(self.swarm.model.parameters())
        parts = torch.split(weights, [parameter.numel() for parameter in parameters])
        with torch.no_grad():
            for parameter, part in zip(parameters, parts, strict=True):
                parameter.copy_(part.view_as(parameter))

    def _read_progress(self) -> Progress:
        path = self._progress_path
        try:
            return msgspec.json.decode(path.read_bytes(), type=Progress)
        except FileNotFoundError:
            return Progress()
        except (OSError, ValueError, msgspec.DecodeError):
            self.warn(f"could not read {path}; training continues from the shared model")
            return Progress()


def _read_reports(members: SwarmProgress) -> dict[MemberProgress, RoundReport]:
    """Return the reports of the other members that train, if they fit their records."""
    reports = {member: RoundReport.decode(member.detail) for member in members.others}
    return {
        member: report
        for member, report in reports.items()
        if report is not None
        and member.activity is not Activity.EVALUATING
        and (report.progress.round, report.model.to_bytes(TAG_BYTES))
        == (member.round, member.model)
    }
