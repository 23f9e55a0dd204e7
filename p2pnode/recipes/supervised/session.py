"""One run of `p2pnode train`: this member's part in the rounds that `rounds.py` describes.

The node holds back its updates, except for one in each round. Every member thus takes the same
steps and publishes as often, whatever its speed. The result is always the ledger's model, so a
member that arrives later gets the same one.
"""

from __future__ import annotations

import json
import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace

import torch
from torch import Tensor
from torch.nn.utils import parameters_to_vector

from p2pnode.errors import ControlError, NotRunning
from p2pnode.loop.notices import notify, printable
from p2pnode.monitoring.client import ask
from p2pnode.monitoring.status import NodeStatus
from p2pnode.protocols.api.events import Activity
from p2pnode.recipes.supervised.modality import Description, Examples
from p2pnode.recipes.supervised.optimization import Optimization, filled_up, mean_loss
from p2pnode.recipes.supervised.rounds import (
    Phase,
    Progress,
    Report,
    advance,
    count_departed,
    member_tag,
    tag_of,
)
from p2pnode.recipes.swarm import RecipeSwarm
from p2pnode.storage.directory import load_seed
from p2pnode.storage.durable import write_atomically
from p2pnode.training.privacy.sums import COUNT_MIN

TOPIC = "rounds"
TOPIC_NOTICE = (
    "after each round, all members receive your validation loss and its number of examples, "
    "the magnitude of your gradients, and your progress"
)
PROGRESS_FILE = "progress.json"
POLL_INTERVAL_S = 0.04
DELAYED_AFTER_S = 5.0
ABSENT_AFTER_S = 90.0  # Long enough for a member to restart. Not tuned.
UPDATE_S_MAX = 10.0  # A node may have nothing to publish, or may be held back by a slow link.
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


class TrainingSession:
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
        swarm: RecipeSwarm,
        description: Description,
        *,
        training: Examples | None,
        validation: Examples,
        round_steps: int,
        members: int,
        seed: int,
        warn: Callable[[str], None] = notify,
    ) -> None:
        ask(swarm.directory, {"do": "hold"})
        swarm.set_sums_notice(TOPIC, TOPIC_NOTICE)
        self.swarm = swarm
        self.warn = warn
        self.waiting_for: list[str] = []
        self._description = description
        self._validation = validation
        self._round_steps = round_steps
        self._optimization = None
        if training is not None:
            self._validation = filled_up(validation, training)
            seed += swarm.steps
            self._optimization = Optimization(description, swarm.model, training, seed=seed)
        digest = b"" if training is None else training.digest() + validation.digest()
        secret = load_seed(swarm.directory)
        self._member = member_tag(swarm.status().peer_id or "", digest, secret=secret)
        self.progress = self._read_progress()
        self._expected = 1 if training is None else len(self.progress.roster) or members
        self._report: Report | None = None
        self._snapshots: dict[int, Tensor] = {}  # Recent shared models and the best, by tag.
        self._absent: dict[str, Report] = {}  # The last report of each, by name.
        self._delays = Delays()
        self._waiting_since = time.monotonic()
        self._announce()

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
        return own + sorted(self._read_reports())

    def poll(self) -> bool:
        """Take part in the next round if it has begun, and otherwise wait briefly.

        Returns:
            True if training has finished, and all members that are present hold the same model.

        Raises:
            ConfigError: Training has diverged.
            NotRunning: The node has stopped.
        """
        own = self._evaluate()
        others = self._read_reports()
        newest = max((own, *others.values()), key=lambda report: report.progress.round).progress
        if newest.round == self.progress.round and (reports := self._collect(own, others)):
            newest = advance(reports) if self._optimization else self.progress
            if newest.round == self.progress.round and newest.phase is Phase.FINISHED:
                self._waiting_since = time.monotonic()
                return True
        if newest.round > self.progress.round:
            self._begin_round(newest)
        else:
            self.swarm.idle(POLL_INTERVAL_S)
        return False

    def leave(self) -> None:
        """Keep the other members from waiting for this one."""
        with suppress(ControlError, NotRunning, TimeoutError):  # A node that stops is reported.
            if self._report is not None:
                self._publish(replace(self._report, has_left=True))

    # Reports

    def _evaluate(self) -> Report:
        """Return this member's report on the shared model, and publish it if it is new."""
        model = self.swarm.model
        with self.swarm.merged():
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
        self._report = Report(
            progress=self.progress,
            member=self._member,
            model=tag,
            loss_sum=loss * count,
            count=count,
            gradient_square=self._optimization.gradient_square if self._optimization else 0.0,
        )
        self._publish(self._report)
        return self._report

    def _publish(self, report: Report) -> None:
        if self._optimization is not None:  # A report with few examples has no loss.
            self.swarm.publish_sums(TOPIC, report.to_values(), count=report.count, count_min=0)

    def _read_reports(self) -> dict[str, Report]:
        reports = {}
        for name, record in self.swarm.sums(TOPIC).members.items():
            values = {key: value.tolist() for key, value in record.values.items()}
            if not record.is_local and (report := Report.from_values(values, record.count)):
                reports[printable(name)] = report
        return reports

    def _collect(self, own: Report, others: dict[str, Report]) -> list[Report] | None:
        """Return the reports of all members that are present, once they agree with `own`."""
        present = {
            name: report
            for name, report in others.items()
            if not report.has_left and self._absent.get(name) != report
        }
        behind = {
            name: report
            for name, report in present.items()
            if (report.progress.round, report.model) != (own.progress.round, own.model)
        }
        unseen = self._expected - len(others) - (self._optimization is not None)
        if own.progress.phase is Phase.FINISHED and own.member in own.progress.roster:
            unseen = 0
        self.waiting_for = sorted(behind) + [f"{unseen} not connected yet"] * (unseen > 0)
        overdue = self._delays.update(self.waiting_for, now=time.monotonic())
        if not self.waiting_for:
            return [own, *present.values()]
        if overdue:
            self.warn(
                f"warning: continuing without {', '.join(overdue)} after {ABSENT_AFTER_S:.0f} s; "
                "training starts again when they return"
            )
            self._absent |= {name: behind[name] for name in overdue if name in behind}
            self._expected = 0
            self._waiting_since = time.monotonic()
        return None

    # Rounds

    def _begin_round(self, progress: Progress) -> None:
        self._delays = Delays()
        old = self.progress
        self.progress = progress
        self._expected = min(self._expected, len(progress.roster))
        if progress.phase is not old.phase:
            self._announce()
        with_this_member = replace(progress, roster=progress.roster | {self._member})
        if departed := count_departed(old, with_this_member):
            self.warn(
                f"warning: training continues without {departed} of {len(old.roster)} members, so "
                "the model may forget their data until they run this again"
            )
        if self._optimization is not None and progress.phase is not Phase.FINISHED:
            self._take_steps(self._optimization)
            self._publish_update()
        saved = json.dumps(progress.to_values()).encode()
        write_atomically(self.swarm.directory / PROGRESS_FILE, saved)
        self._waiting_since = time.monotonic()

    def _take_steps(self, optimization: Optimization) -> None:
        """Start from the shared model. What is left unpublished would bias the next gradients."""
        shared = self._settled_weights()
        if self.progress.phase is Phase.TRAINING:
            self._load(shared)
            optimization.run_round(
                self._round_steps, self.progress.gradient_square, self.swarm.step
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
        with self.swarm.merged():
            return parameters_to_vector(self.swarm.model.parameters()).detach()

    def _load(self, weights: Tensor) -> None:
        parameters = list(self.swarm.model.parameters())
        parts = torch.split(weights, [parameter.numel() for parameter in parameters])
        with torch.no_grad():
            for parameter, part in zip(parameters, parts, strict=True):
                parameter.copy_(part.view_as(parameter))

    def _publish_update(self) -> None:
        entries = _own_entries(self.swarm.status())
        deadline = time.monotonic() + UPDATE_S_MAX
        ask(self.swarm.directory, {"do": "release"})
        while _own_entries(status := self.swarm.status()) == entries:
            is_suspended = status.active is not None and status.active.idle
            if status.paused or is_suspended:  # Rounds without updates would look like a plateau.
                deadline = time.monotonic() + UPDATE_S_MAX
            elif time.monotonic() >= deadline:
                break
            self.swarm.idle(POLL_INTERVAL_S / 2)
        ask(self.swarm.directory, {"do": "hold"})

    def _announce(self) -> None:
        is_done = self.progress.phase is Phase.FINISHED or self._optimization is None
        activity = Activity.SATISFIED if is_done else Activity.TRAINING
        ask(self.swarm.directory, {"do": "activity", "activity": activity, "ledger": ""})

    def _read_progress(self) -> Progress:
        path = self.swarm.directory / PROGRESS_FILE
        try:
            return Progress.from_values(json.loads(path.read_bytes()))
        except FileNotFoundError:
            return Progress()
        except (OSError, AttributeError, KeyError, TypeError, ValueError, OverflowError):
            self.warn(f"could not read {path}; training continues from the shared model")
            return Progress()


def _own_entries(status: NodeStatus) -> int:
    assert status.ledger is not None, "the command sets the mode"
    return status.ledger.own_steps
