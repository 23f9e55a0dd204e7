"""The swarm handle of the commands that train, `tune` and `train`."""

from __future__ import annotations

import math
from collections.abc import Mapping
from typing import Any

from p2pnode.loop.outcome import Outcome
from p2pnode.loop.session import StartingPoint
from p2pnode.loop.sparse_session import SparseSession
from p2pnode.loop.swarm import Swarm


class RecipeSwarm(Swarm):
    """A `Swarm` in sparse mode that leaves the messages about its start and end to a command."""

    def leave(self) -> None:
        """Leave at once. The last checkpoint, which `p2pnode export` reads, is the shared model."""
        self._alerts.is_leaving = True
        local = self._loop.end()
        self._shut_down(self._session.merged_weights(max_age_s=math.inf) or local)

    @property
    def _session(self) -> SparseSession:
        assert self._trainer is not None, "a recipe runs in a single process"
        session = self._trainer.session
        assert isinstance(session, SparseSession), "a recipe sets the mode"
        return session

    def _report_reach(self, document: Mapping[str, Any]) -> None:
        """The command reports this, after it has shown the invitation."""

    def _report_outcome(self, outcome: Outcome) -> Outcome:
        self.outcome = outcome
        return outcome

    def _report_starting_point(self, point: StartingPoint, *, changed: bool, resume: bool) -> None:
        """The command reports this, in terms of its own flags."""

    def _deliver_sums(self, *, wait_s: float) -> None:
        """A command's sums only describe its progress, and are of no use once it has left."""

    def set_sums_notice(self, topic: str, notice: str) -> None:
        """See `SumsDisclosure.set_notice`."""
        self._disclosure.set_notice(topic, notice)
