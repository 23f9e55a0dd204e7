"""Track whether a node that has finished training can leave without any update being lost.

After `Finish`, the node publishes its last updates, and keeps exchanging entries. It is up to the
driver to leave: peers' claims are unverified, so the driver must limit the time that it waits.
"""

from __future__ import annotations

from collections.abc import Mapping

from p2pnode.protocols.api.turn import Turn
from p2pnode.protocols.ledger.ledger import Ledger
from p2pnode.protocols.ledger.peer_state import PeerLedgerState
from p2pnode.protocols.ledger.status import DepartureStatus
from p2pnode.protocols.ledger.sum_jobs import SumJobs
from p2pnode.protocols.wire.identity import PeerId
from p2pnode.protocols.wire.messages import Ping


class Departure:
    """Has the peers acknowledge this node's last entries, and reports what is still outstanding."""

    def __init__(
        self,
        ledger: Ledger,
        *,
        peer_states: Mapping[PeerId, PeerLedgerState],
        jobs: SumJobs,
    ) -> None:
        self._ledger = ledger
        self._peer_states = peer_states
        self._jobs = jobs

    def request_acknowledgments(self, turn: Turn) -> None:
        """Send a ping after all entries in flight, once the last round is over."""
        if not self._jobs.has_finished:
            return
        for peer, state in self._peer_states.items():
            if (token := state.window.ping(turn.now, is_urgent=True)) is not None:
                turn.send(peer, Ping(token))

    def status(self) -> DepartureStatus | None:
        """Return the state of the departure, or None while the node is still training."""
        if not self._jobs.is_finishing:
            return None
        states = self._peer_states.values()
        return DepartureStatus(
            is_published=self._jobs.has_finished,
            is_delivered=all(map(self._has_own_entries, states)),
        )

    def _has_own_entries(self, state: PeerLedgerState) -> bool:
        if state.conflict is not None:
            return True  # The peer accepts no entries.
        log = self._ledger.own_log
        is_sent = state.counts.get(self._ledger.tag(log), 0) >= self._ledger.count(log)
        return self._has_same_ledger(state) or (is_sent and state.window.is_empty)

    def _has_same_ledger(self, state: PeerLedgerState) -> bool:
        summary = state.received_summary
        return summary is not None and summary.ledger == self._ledger.digest
