"""The hooks through which tests observe the nodes of a simulation. An observer changes nothing."""

from p2pnode.protocols.api.effects import Effect
from p2pnode.protocols.api.events import Event
from p2pnode.protocols.api.jobs import LedgerJob


class Observer[Node]:
    """Ignores everything. Assign a subclass to `SimulatedSwarm.observer` before the run."""

    def on_start(self, node: Node) -> None:
        """The node has loaded its disk, and has not handled an event yet."""

    def on_event(self, node: Node, event: Event) -> None:
        """The node's core is about to handle an event."""

    def on_effect(self, node: Node, effect: Effect) -> None:
        """The node has executed an effect, or has started it if it is a job."""

    def on_job_done(self, node: Node, job: LedgerJob, result: Event) -> None:
        """A ledger job has run, and the core is about to receive its result."""

    def on_checkpoint(self, node: Node) -> None:
        """The node has begun to write a checkpoint."""
