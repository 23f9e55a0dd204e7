"""The training processes of simulated nodes, as their drivers see them.

Nodes are identified by number and models are passed as bytes, so that `DistributedTrainers` can
offer the same interface. The driver decides when a job starts and when it is due.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import replace

from p2pnode.protocols.encoding.tensors import State
from p2pnode.protocols.wire.merkle import Digest
from p2pnode.simulations.training.batched_merges import MergeRequest, merge_received
from p2pnode.simulations.training.learners import Learners, MergeOutcome
from p2pnode.simulations.training.score import Score

READ_BYTES = 1 << 20  # Received models that are read at once. Peak memory is three times this.

ModelSource = Callable[[], bytes]  # Returns a model, which may be on disk until then.
# The models that go into a merge, each with its weight.
ReceivedSource = Callable[[], list[tuple[Digest, float, bytes]]]


class LocalTrainers:
    """The training processes of all nodes, simulated in this process.

    Each node runs one job at a time. When the first queued job is due, all of them run as a batch.
    """

    def __init__(self, learners: Learners) -> None:
        self._learners = learners
        self._merging: dict[int, tuple[float, ReceivedSource, bool]] = {}  # by node
        self._merged: dict[int, MergeOutcome] = {}

    def samples(self, node: int) -> int:
        """Return the number of local training samples."""
        return self._learners.samples(node)

    def steps_max(self, node: int) -> float:
        return self._learners.steps_max(node)

    def model(self, node: int) -> bytes:
        return self._learners.blob(node)

    def restore(self, node: int, model: bytes) -> None:
        """Restart the node with this model, and with a fresh optimizer."""
        learners = self._learners
        learners.roll_back(node, learners.measured(node, learners.decode(model)))
        learners.mergers[node] = learners.new_merger(node)
        learners.hosts[node].published = model

    def train(self, node: int, steps: int, age: int) -> None:
        """Start `steps` local steps. `age` is the model's age, for the learning rate schedule."""
        self._learners.mergers[node].begin_steps(self._learners.hosts[node], steps)
        self._learners.fleet.enqueue(node, steps, age)

    def trained(self, node: int, before: ModelSource) -> tuple[float, bytes]:
        """Finish the local steps, and return their mean loss and the model.

        A diverged model is rolled back to `before`, and its loss is NaN.
        """
        loss = self._learners.trained(node, lambda: self._learners.decode(before()))
        return loss, self._learners.blob(node)

    def merge(
        self, node: int, local_weight: float, received: ReceivedSource, *, validate: bool = True
    ) -> None:
        """Start merging the received models into the node's model. See the `Merge` effect."""
        self._merging[node] = local_weight, received, validate

    def merged(self, node: int) -> MergeOutcome:
        """Finish the merge. The outcome has the node's model if it was kept."""
        if self._learners.merges_are_means and node not in self._merged:
            self._merge_all()
        if (outcome := self._merged.pop(node, None)) is None:
            local_weight, received, validate = self._merging.pop(node)
            outcome = self._learners.merge(
                node, local_weight, self._decoded(received), validate=validate
            )
        return replace(outcome, model=self._learners.blob(node)) if outcome.kept else outcome

    def _decoded(self, received: ReceivedSource) -> list[tuple[Digest, float, State]]:
        return [
            (digest, weight, self._learners.decode(data)) for digest, weight, data in received()
        ]

    def _merge_all(self) -> None:
        """Carry out all queued merges, except those with an invalid model."""
        batch_models = READ_BYTES // self._learners.model_bytes_max
        requests: list[MergeRequest] = []
        count = 0
        for node, (local_weight, received, _) in sorted(self._merging.items()):
            requests.append((node, local_weight, self._decoded(received)))
            count += len(requests[-1][2])
            if count > batch_models:
                self._merged |= merge_received(self._learners, requests)
                requests = []
                count = 0
        self._merged |= merge_received(self._learners, requests)
        for node in self._merged:
            self._merging.pop(node, None)

    def cancel(self, node: int) -> None:
        """Drop the jobs of a node that has stopped."""
        self._learners.fleet.cancel(node)
        self._merging.pop(node, None)
        self._merged.pop(node, None)

    def whole(self, node: int, model: bytes) -> State:
        """Decode `model`, and add the node's tensors that are not shared."""
        return self._learners.fleet.row(node) | self._learners.decode(model)

    def evaluate(self, models: Sequence[tuple[int, ModelSource]]) -> list[Score]:
        """Score models for these nodes on the test data."""
        return self._learners.evaluate((node, self.whole(node, data())) for node, data in models)
