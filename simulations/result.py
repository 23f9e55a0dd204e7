"""The result of a run, as a record and as a JSON document (docs/reference/cli.md)."""

import math
from collections.abc import Iterable, Sequence
from dataclasses import asdict, dataclass, field, fields
from statistics import fmean, stdev
from typing import Any

from safetensors.torch import save

from p2pnode.protocols.encoding.tensors import State
from p2pnode.simulations.scenarios.scenario import Scenario
from p2pnode.simulations.training.score import Score

Document = dict[str, Any]  # A JSON object.
PackedWeights = dict[int, bytes]  # Each node's model, as safetensors.

WORSE_MARGIN = 0.03  # A fraction of the metric. A smaller difference may be chance.
LEARNED_SHARE_MIN = 0.05  # Untrained classifiers differ by this fraction of their errors.


@dataclass(frozen=True, slots=True)
class NodePoint:
    """One evaluation of a node, after its local `steps` and after it has sent `bytes`."""

    node: int
    steps: int
    bytes: int
    score: Score


@dataclass(frozen=True, slots=True)
class Point:
    """The swarm at virtual time `t`: all bytes sent so far, and the honest nodes that are up."""

    t: float
    bytes: int
    nodes: Sequence[NodePoint] = field(repr=False)

    @property
    def steps(self) -> float:
        """The mean number of local steps."""
        return fmean(node.steps for node in self.nodes)

    @property
    def accuracy_mean(self) -> float:
        """The mean of the task's metric."""
        return fmean(node.score.metric for node in self.nodes)

    @property
    def accuracy_min(self) -> float:
        return min(node.score.metric for node in self.nodes)

    @property
    def accuracy_max(self) -> float:
        return max(node.score.metric for node in self.nodes)

    @property
    def trigger(self) -> float | None:
        """The mean success rate of a backdoor, if there is an attack."""
        if "backdoor" not in self.nodes[0].score.others:
            return None
        return fmean(node.score.others["backdoor"] for node in self.nodes)

    def document(self) -> Document:
        """Return the summary of all nodes as JSON."""
        names = ("t", "bytes", "steps", "accuracy_mean", "accuracy_min", "accuracy_max", "trigger")
        return {name: getattr(self, name) for name in names}


@dataclass(frozen=True, slots=True, kw_only=True)
class FinalLedgers:
    """The ledgers of the honest nodes that are up at the end of a run.

    Attributes:
        entries: Entries in the largest ledger, including compacted entries.
        states: Number of distinct sums.
        adoptions: Number of checkpoints that the nodes have adopted since they last started.
        aggregated: The members behind each update, if in-network aggregation is on, and else 0.
        bytes_per_gradient: Bytes of all frames, per entry and receiver.
        bytes_per_gradient_wire: The same, with the framing of a real link.
    """

    entries: int
    states: int
    adoptions: int
    aggregated: int = 0
    bytes_per_gradient: float | None = None
    bytes_per_gradient_wire: float | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class Result:
    """The result of a run. `isolated` lists the nodes that ended without a peer."""

    scenario: Scenario
    trace_hash: str = ""
    wall_seconds: float
    nodes: int
    parameters: int
    events: int = 0
    messages: int = 0
    bytes: int
    merges: int = 0
    merges_refused: int = 0
    failures: list[str] = field(default_factory=list)  # See `find_failures`.
    series: list[Point]
    weights: PackedWeights = field(default_factory=dict, repr=False)  # With `keep_weights`.
    lr_factor: float = 1.0  # The multiple of the task's learning rate that a baseline chose.
    lost: int = 0
    dropped: int = 0
    joined: int = 0
    left: int = 0
    isolated: list[int] = field(default_factory=list)
    components: int = 1
    faults: dict[str, int] = field(default_factory=dict)
    metric: str = "accuracy"  # What the `accuracy_*` fields of the series measure.
    lower_is_better: bool = False
    is_share: bool = True  # The metric is a fraction, and is shown as a percentage.
    test_samples: int = 0  # All nodes are evaluated on this many test samples of node 0.
    alone: float | None = None  # The final metric of node 0 after as many steps without peers.
    initial: float | None = None  # The metric of its initial weights.
    ledger: FinalLedgers | None = None  # Only in the ledger modes.
    # Time from a disaster, or from the end of a partition, until the overlay was connected for
    # good. Nodes younger than `grace_s` don't count, and the resolution is a second. None if there
    # was no such fault, or if the overlay is not connected at the end.
    rejoined_s: float | None = None
    # How often each random fault happened.
    injected_faults: dict[str, int] = field(default_factory=dict)

    @property
    def virtual_seconds(self) -> float:
        """The simulated time."""
        return self.series[-1].t if self.series else self.scenario.seconds

    @property
    def ok(self) -> bool:
        """True if the run has a usable result, and has reached its `target_accuracy`."""
        return not self.failures

    @property
    def is_worse_than_alone(self) -> bool:
        """True if the nodes' mean metric ends clearly worse than `alone`."""
        if self.alone is None:
            return False
        gain = self.series[-1].accuracy_mean - self.alone
        return (gain if self.lower_is_better else -gain) > WORSE_MARGIN * abs(self.alone)

    @property
    def has_learned_nothing(self) -> bool:
        """True if the nodes' mean metric ends no better than `initial`, apart from chance."""
        if self.initial is None:
            return False
        gain = self.series[-1].accuracy_mean - self.initial
        room = self.initial if self.lower_is_better else 1 - self.initial
        margin = LEARNED_SHARE_MIN * room if self.is_share else 0.0
        return (-gain if self.lower_is_better else gain) <= margin

    def document(self) -> Document:
        """Return the run as one JSON document."""
        document = {each.name: getattr(self, each.name) for each in fields(self)} | {
            "virtual_seconds": self.virtual_seconds,
            "series": [point.document() for point in self.series],
            "ledger": self.ledger and asdict(self.ledger),
            "scenario": self.scenario.name,
            "seed": self.scenario.seed,
            "isolated": len(self.isolated),
            "settings": self.scenario.values,
        }
        del document["weights"]
        if self.ledger is None:
            del document["ledger"]
        return document


def pack_weights(models: Iterable[tuple[int, State]]) -> PackedWeights:
    """Encode each node's model as safetensors. Equal models share their memory."""
    distinct: dict[bytes, bytes] = {}
    packed = {}
    for node, model in models:
        data = save({name: value.cpu().contiguous().clone() for name, value in model.items()})
        packed[node] = distinct.setdefault(data, data)
    return packed


def find_failures(
    scenario: Scenario, series: Sequence[Point], *, has_run_ended: bool = False
) -> list[str]:
    """Return a message if the run has no usable result, or has missed its `target_accuracy`."""
    if not series or not (has_run_ended or math.isclose(series[-1].t, scenario.seconds)):
        return ["no honest node is up at the end"]
    if scenario.is_planned and not has_run_ended:
        return ["the planned run has not ended in time; raise seconds, or lower min_members"]
    metric = series[-1].accuracy_mean
    if not math.isfinite(metric):
        return [f"training has diverged, and the metric is {metric}; lower the learning rate"]
    if scenario.target_accuracy and metric < scenario.target_accuracy:
        return [f"mean accuracy ends at {metric:.3f}, below {scenario.target_accuracy}"]
    return []


def steps_to(series: list[Point], accuracy: float) -> float | None:
    """Return the steps per node at which the mean accuracy first reached `accuracy`, if it did."""
    return next((point.steps for point in series if point.accuracy_mean >= accuracy), None)


def refused_share(runs: Sequence[Result]) -> float:
    """Return the fraction of all merges whose result was discarded."""
    refused = sum(run.merges_refused for run in runs)
    return refused / max(1, refused + sum(run.merges for run in runs))


def standard_error(values: Sequence[float]) -> float:
    """Return the standard error of the mean, or NaN for one value or any that is not finite."""
    if len(values) < 2 or not all(map(math.isfinite, values)):
        return math.nan
    return stdev(values) / math.sqrt(len(values))
