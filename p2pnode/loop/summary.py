"""Track a training loop's peers and traffic, and format its final summary."""

from __future__ import annotations

from collections.abc import Mapping

from p2pnode.config.units import format_size
from p2pnode.loop.outcome import Outcome
from p2pnode.monitoring.harm_text import list_names
from p2pnode.monitoring.metric_text import describe_metrics
from p2pnode.monitoring.status import NodeState, NodeStatus


class RunRecord:
    """What a node has exchanged for one training loop, according to its statuses.

    Attributes:
        is_complete: False if the node did not answer the latest request for its status.
    """

    def __init__(self) -> None:
        self.is_complete = False
        self._latest = NodeStatus(state=NodeState.NEW)
        self._names: dict[str, str] = {}  # By id. The node forgets the name of a member that left.

    def update(self, status: NodeStatus) -> None:
        """Record the node's current status."""
        names = self._names | {member.id: member.name for member in status.members}
        self._names = {peer.id: names.get(peer.id, peer.name) for peer in status.contributors}
        self._latest = status
        self.is_complete = True

    @property
    def partners(self) -> dict[str, str]:
        """The names, by id, of the members whose updates have arrived and are not ignored."""
        ignored = self._latest.ignored
        ignored_ids = {member.id for member in ignored.members} if ignored else set()
        return {
            peer.id: self._names[peer.id]
            for peer in self._latest.contributors
            if peer.merges > 0 and peer.id not in ignored_ids
        }

    def summarize(
        self, outcome: Outcome, *, steps: int, is_untrained: bool, metrics: Mapping[str, float]
    ) -> str:
        """Return the loop's last line.

        Args:
            outcome: Which weights the model holds.
            steps: Number of steps since `join`.
            is_untrained: Whether none of those steps has changed the model.
            metrics: The latest value of each metric that the loop has reported.
        """
        partners = sorted(self.partners.values())
        company = f"with {list_names(partners)}" if partners else "alone"
        parts = [f"left the swarm after {steps:,} step{'' if steps == 1 else 's'} {company}"]
        if not steps:
            parts.append("swarm.step() was never called")
        elif is_untrained:
            parts.append("those steps did not change the model that was passed to join()")
        parts += self._describe_ignoring()
        parts.append(self.describe_traffic())
        if metrics:
            parts.append(f"last reported: {describe_metrics(metrics)}")
        return "; ".join([*parts, str(outcome)])

    def _describe_ignoring(self) -> list[str]:
        status = self._latest
        parts = []
        if status.ignored is not None and status.ignored.members:
            names = [self._names.get(peer.id, peer.name) for peer in status.ignored.members]
            parts.append(f"ignored the updates of {list_names(names)}")
        if names := [claim.name for claim in (*status.ignored_by, *status.isolated_members)]:
            parts.append(f"{list_names(names)} reported ignoring this node's updates")
        return parts

    def describe_traffic(self) -> str:
        """Return a phrase with the bytes that were sent and received."""
        sent = format_size(self._latest.bytes_sent)
        received = format_size(self._latest.bytes_received)
        caveat = "" if self.is_complete else " as of the node's last status"
        return f"sent {sent} and received {received}{caveat}"
