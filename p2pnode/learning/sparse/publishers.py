"""The two roles in which a member's updates leave it: directly, or as a part of a sum.

A `Publisher` decides when a fragment is due, which slices it covers, and where its entries go.
"""

import math
from abc import ABC, abstractmethod
from dataclasses import replace

from p2pnode.learning.host import Host
from p2pnode.learning.sparse.live_model import LiveModel
from p2pnode.protocols.api.jobs import Terms
from p2pnode.protocols.sparse import sync_interval
from p2pnode.protocols.sparse.code import UpdateHeader
from p2pnode.protocols.sparse.from_totals import TotalsView
from p2pnode.protocols.sparse.model import Portion
from p2pnode.protocols.sparse.summary import SwarmView

QUIET_SHARE_MAX = 0.25  # Of an epoch, at whose end only what the plan requires is due.


class Publisher(ABC):
    """One role of a member.

    Attributes:
        has_last_update: Whether the member publishes what remains when it leaves.
        fragment_step: The step of the latest fragment.
    """

    has_last_update: bool

    def __init__(self, host: Host, model: LiveModel) -> None:
        self.fragment_step = host.steps
        self._host = host
        self._model = model

    def restart(self, step: int) -> None:
        """Count the next fragment from a step on."""
        self.fragment_step = step

    @abstractmethod
    def begin(self, step: int) -> SwarmView:
        """Take this role after an update at `step`. Return what it knows of the other members."""

    @abstractmethod
    def is_outdated(self, terms: Terms) -> bool:
        """Return True if the terms have been used already."""

    @abstractmethod
    def due_step(self, terms: Terms) -> float:
        """Return the step of the next fragment, or infinity."""

    @abstractmethod
    def latest_step(self, terms: Terms) -> float:
        """Return the step at which the host must wait for that fragment, or infinity."""

    @abstractmethod
    def quiet_steps(self, terms: Terms) -> int:
        """Return the steps after which a round ends without an update."""

    @abstractmethod
    def next_entries(self, terms: Terms) -> tuple[int, int]:
        """Return the log position and the number of the next fragment's entries."""

    @abstractmethod
    def release(self, terms: Terms, header: UpdateHeader, portion: Portion) -> bytes:
        """Return those entries, and take their changes from the local progress."""


class DirectPublisher(Publisher):
    """Appends to the member's own log, in fragments and at the pace of `sync_interval`.

    Attributes:
        step_s: The duration of a step.
        is_throttled: If True, only what the plan requires is due.
        is_plan_only: Likewise, for good. Members that share gradients publish only to store.
        complete_step: The step at which every slice was last owed.
        owed_entries: The entries that must be published before the next step.
    """

    has_last_update = True

    def __init__(
        self, host: Host, model: LiveModel, view: SwarmView, *, is_plan_only: bool
    ) -> None:
        super().__init__(host, model)
        self._view = view
        self.step_s = math.inf
        self.is_throttled = False
        self.is_plan_only = is_plan_only
        self.restart(host.steps)

    def restart(self, step: int) -> None:
        super().restart(step)
        self.complete_step = step
        self.owed_entries = 0
        self._epoch_start = step
        self._epoch_end = step  # As expected.

    def end_epoch(self) -> None:
        """Record that the members wait for each other now, and expect another epoch as long."""
        steps = self._host.steps
        if steps > self._epoch_start:
            self._epoch_end = 2 * steps - self._epoch_start
            self._epoch_start = steps

    def owe_all_slices(self) -> None:
        """Publish each slice before the next step, because there may be none."""
        self.complete_step = self._host.steps
        self.owed_entries = self._model.code.slices

    def begin(self, step: int) -> SwarmView:
        self.fragment_step = step
        return self._view  # Earlier headers count until the peers publish again.

    def is_outdated(self, terms: Terms) -> bool:
        return terms.first != self._model.counts.get(terms.log or self._model.log, 0)

    def earliest_step(self, terms: Terms) -> int:
        """Return the step of the next fragment, if the links are ready in time."""
        return sync_interval.earliest_step(
            self.fragment_step,
            plan=terms.plan,
            longest_plan=terms.longest_plan,
            fragments=self._fragments(terms),
            round_steps=terms.round_steps or sync_interval.ROUND_STEPS,
        )

    def due_step(self, terms: Terms) -> float:
        if not terms.count:
            return math.inf
        if self.is_plan_only or terms.compute_s == math.inf:
            return self.latest_step(terms)
        transfer_steps = math.ceil(terms.compute_s / self.step_s)
        step: float = max(
            self.earliest_step(terms), self.fragment_step + transfer_steps, self._host.steps
        )
        if self.is_throttled:  # Only a slow link is worth the accuracy that fewer rounds cost.
            step = max(step, self.latest_step(replace(terms, is_refit=False)))
        if self._would_delay_epoch(terms, step, transfer_steps=transfer_steps):
            step = self._epoch_end + 1
        if terms.plan:
            last_round = sync_interval.last_round_fraction(terms.longest_plan)
            if step > terms.plan * (1 - last_round):
                step = max(step, terms.plan)
        return min(step, self.latest_step(terms))

    def _would_delay_epoch(self, terms: Terms, step: float, *, transfer_steps: int) -> bool:
        """All members would wait for a fragment that is in transit when an epoch ends.

        An update of one fragment is not postponed. It is too small to delay anyone much, and too
        much of the epoch's progress.
        """
        quiet_steps = min(transfer_steps, QUIET_SHARE_MAX * (self._epoch_end - self._epoch_start))
        return (
            self._fragments(terms) > 1
            and self._epoch_end - quiet_steps + 1 <= step <= self._epoch_end
        )

    def latest_step(self, terms: Terms) -> float:
        if self.owed_entries or terms.is_finishing:
            return 0
        return self.required_step(terms, fragments=self._fragments(terms))

    def required_step(self, terms: Terms, *, fragments: int) -> float:
        """Return the step at which the plan requires the next of this many fragments."""
        return sync_interval.latest_step(
            self.fragment_step, plan=terms.plan, fragments=fragments, is_refit=terms.is_refit
        )

    def quiet_steps(self, terms: Terms) -> int:
        return sync_interval.ROUND_STEPS * (2 if terms.count else 1)

    def next_entries(self, terms: Terms) -> tuple[int, int]:
        code = self._model.code
        return terms.first, sync_interval.fragment_entries(
            code, terms.first, self._fragments(terms)
        )

    def release(self, terms: Terms, header: UpdateHeader, portion: Portion) -> bytes:
        step = self._host.steps
        if self.fragment_step < terms.plan <= step:
            self.owe_all_slices()
        _, count = self.next_entries(terms)
        codes = self._model.publish(count, header, portion).codes
        self.fragment_step = step
        self.owed_entries = max(0, self.owed_entries - count)
        return codes

    def _fragments(self, terms: Terms) -> int:
        return sync_interval.count_fragments(self._model.code.parameters, terms.plan)


class AggregatedPublisher(Publisher):
    """Answers each poll of its node with a whole update, which enters neither log nor sum."""

    has_last_update = False  # The last steps of one in so many are not worth an update to all.

    def __init__(self, host: Host, model: LiveModel) -> None:
        super().__init__(host, model)
        self._answered_poll = 0

    def begin(self, step: int) -> SwarmView:
        self.fragment_step = step
        return TotalsView(step)

    def is_outdated(self, terms: Terms) -> bool:
        return False

    def due_step(self, terms: Terms) -> float:
        request = terms.polled
        is_wanted = terms.count and request.is_wanted and request.poll > self._answered_poll
        return self.fragment_step + 1 if is_wanted else math.inf

    def latest_step(self, terms: Terms) -> float:
        return math.inf

    def quiet_steps(self, terms: Terms) -> int:
        return sync_interval.ROUND_STEPS

    def next_entries(self, terms: Terms) -> tuple[int, int]:
        return 0, self._model.code.slices

    def release(self, terms: Terms, header: UpdateHeader, portion: Portion) -> bytes:
        codes = self._model.contribute(header, portion, shift_max=terms.polled.shift_max)
        self.fragment_step = self._host.steps
        self._answered_poll = terms.polled.poll
        return codes
