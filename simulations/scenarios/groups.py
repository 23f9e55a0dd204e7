"""The keys of a scenario, in groups. docs/reference/scenarios.md is generated from this file.

Times are in virtual seconds, and 0 disables an optional feature.
"""

from collections.abc import Mapping
from dataclasses import dataclass, field

from p2pnode.config.learning import OUTER_STEPS
from p2pnode.config.privacy import EXAMPLE, Private
from p2pnode.config.swarm_mode import DEFAULT_MODE
from p2pnode.protocols.encoding import AUTO, ENCODINGS
from p2pnode.protocols.merging import RULES
from p2pnode.protocols.modes import LEARNING_MODES
from p2pnode.simulations.scenarios.keys import Code, as_in_daemon, fraction, key, number, one_of
from p2pnode.tasks.partition import SPLITS

DEFAULT_BASELINES = ("alone", "fedavg", "pooled")
METHODS = {  # The classes in `baselines.methods`.
    "fedavg": "FedAvg",
    "diloco": "DiLoCo",
    "dpsgd": "DPSGD",
    "epidemic": "Epidemic",
    "sgp": "SGP",
    "choco": "Choco",
}
MALICIOUS_KINDS = ("opposite", "opposite8", "noise8")
OUTLIER_KINDS = ("shifted", "inverted", "unnormalized", "random", *MALICIOUS_KINDS)
TOPOLOGIES = (
    "overlay",
    "fully_connected",
    "ring",
    "star",
    "k_regular",
    "erdos_renyi",
    "barabasi_albert",
)
# Keys that are easily set in vain, each with the key that turns its feature on.
DETAILS = {
    "momentum": "lr",
    "weight_decay": "lr",
    "node_classes": "split",
    "degree": "topology",
    "min_members": "steps",
    "patience_s": "steps",
    "partition_s": "partition_for_s",
    "absent_s": "absent",
    "disaster_s": "loss_fraction",
    "gone_s": "gone",
    "gone_per_minute": "gone",
    "attackers": "attack",
    "outliers": "outlier_kind",
}


@dataclass(frozen=True, kw_only=True)
class RunKeys:
    """The run."""

    name: str = key("swarm", "The title of the results.")
    seed: int = number(1, "The same seed gives the same run.", high=2**63 - 1)
    seconds: float = number(60.0, "Duration.", low=0.001)
    evaluate_s: float = number(5.0, "Interval between evaluations.", low=0.001)
    quiet_s: float = number(0.0, "Nodes stop training this long before the end, as after `finish`.")
    target_accuracy: float = fraction(0.0, "The run fails if it ends below this mean accuracy.")
    baseline: Code = one_of(
        ("", "alone", "pooled"),
        "Run this baseline instead of a swarm, for the plans or else seconds / step_s steps.",
        with_arguments=METHODS,
    )
    baseline_rounds: int = number(0, "A baseline's rounds. With 0, each has `local_steps` steps.")
    baseline_lr_factors: tuple[float, ...] = key(
        (0.25, 0.5, 1.0, 2.0), "A baseline uses the best of these multiples of the learning rate."
    )
    keep_weights: bool = key(False, "Keep the final models. `p2pnode.simulate` sets it.")
    # On a busy machine, a second thread makes a run several times slower.
    threads: int = number(1, "Torch's threads. They affect rounding.", low=1, high=256)
    device: str = key("cpu", "The torch device, except in scalars mode.")


@dataclass(frozen=True, kw_only=True)
class Workload:
    """Data and model."""

    task: Code = key("digits", "A function that takes a `Shard`, and returns a `Task`.")
    nodes: int = number(20, "Number of initial nodes.", low=1, high=100_000)
    split: Code = one_of(SPLITS, "How `shard.split` divides the data.")
    alpha: float = as_in_daemon("alpha", "Dirichlet concentration of the split. 0 means IID.")
    node_classes: int = number(2, "Classes per node, with split=classes.", low=1)
    node_samples: int = number(0, "Samples that each node draws from its shard. 0 means all.")
    test_samples: int = number(2000, "Evaluate on this many of node 0's test samples.", low=1)
    shift: str = one_of(("", "rotated", "inverted"), "Changes all images after pretraining.")
    same_init: bool = key(True, "Whether all nodes have the same initial weights.")
    hidden: tuple[int, ...] = key((), "Widths of an MLP that replaces the task's model.")
    convolutional: bool = key(
        False, "Whether a small CNN replaces the task's model, or LeNet with `hidden` as its head."
    )
    pretrain_steps: int = number(0, "All nodes start from one model, trained on all data.")
    lr: float = number(0.0, "SGD with this rate replaces the task's optimizer.", high=100)
    momentum: float = number(0.0, "Of that SGD.", high=0.9999)
    weight_decay: float = fraction(0.0, "Of that SGD.")
    batch_size: int = number(0, "Replaces the task's.")
    private: Private | None = key(None, f"Each node's privacy budget, such as {EXAMPLE}.")


@dataclass(frozen=True, kw_only=True)
class Learning:
    """Learning."""

    mode: Code = one_of((DEFAULT_MODE, *LEARNING_MODES), "The learning mode.")
    local_steps: int = number(20, "Steps per round, except in sparse mode.", low=1)
    adapts_steps: bool = key(
        False, "Whether rounds grow while merges are costly, as for a daemon without local_steps."
    )
    cycle_s: float = number(0.0, "Minimum interval between rounds.")
    steps: tuple[int, ...] = key(
        (), "The nodes' plans, repeated as needed. The run then ends with them, or at `seconds`."
    )
    epochs: int = number(0, "Like steps, but each node plans this many passes over its data.")
    min_members: int = number(0, "With steps: the quorum. 0: all initial nodes.")
    patience_s: float = as_in_daemon("patience_s", "With steps: the wait for a failed node.")
    outer_step: str = one_of(OUTER_STEPS, "As the daemon's `sparse.outer_step`.")
    refit: bool = key(True, "As the daemon's.")
    on_plateau: str = one_of(("continue", "auto"), "As the daemon's, but with another default.")


@dataclass(frozen=True, kw_only=True)
class Merging:
    """Modes that exchange models."""

    merge: Code = one_of(RULES, "The merge rule.")
    encoding: str = one_of((AUTO, *ENCODINGS), "The wire encoding of models, as in a daemon.")
    fan_out: int = number(2, "Peers that are offered each model.", low=1)
    merge_inputs_max: int = number(4, "Received models per merge.", low=1)
    self_weight: float = number(0.0, "The local model's share. 0 weights it by age.", high=0.9999)
    merge_tolerance: float = number(1.5, "As in the daemon, but 0 accepts every merge.", high=1e9)
    merge_momentum: float = as_in_daemon("merge_momentum", "Momentum between merges.")
    trainers: int = as_in_daemon("trainers", "Nodes that train in a round of modest mode.")


@dataclass(frozen=True, kw_only=True)
class Scalars:
    """Scalars mode."""

    code: str = key("", "Replaces `code` in the task's or the calibrated `ScalarsConfig`.")
    scalar_lr: float = number(0.0, "Replaces its `lr`.", high=100)
    epsilon: float = fraction(0.0, "Replaces its `epsilon`, the size of perturbations.")
    scale: float = number(0.0, "Replaces its `scale`.", high=1e9)
    horizon: int = number(0, "Replaces its `horizon`.", high=2**48)
    batch_entries: int = number(256, "Gradients per signed batch.", low=1, high=1024)
    batch_wait_s: float = number(5.0, "The longest wait for a full batch.", high=3600)


@dataclass(frozen=True, kw_only=True)
class Machines:
    """Machines."""

    step_s: float = number(0.05, "Duration of a local step on an average machine.", low=1e-6)
    slowness: tuple[float, ...] = key((), "Each node's factor on step_s, repeated as needed.")
    speed_spread: float = number(0.0, "Relative variation between machines.", high=0.99)
    merge_s: float = number(0.02, "Duration of a merge.")
    fsync_s: float = number(0.005, "Duration of a disk write.")
    checkpoint_every_s: float = number(30.0, "With 0, a restart loses the model and all state.")
    start_s: float = number(2.0, "Nodes start at random times within this period.")


@dataclass(frozen=True, kw_only=True)
class Network:
    """Network."""

    topology: Code = one_of(TOPOLOGIES, "With overlay, the membership protocol finds peers.")
    without_data: float = number(
        0.0, "This fraction of the nodes only passes models on: those with most links.", high=0.99
    )
    degree: int = number(
        4,
        "Links per node (k_regular), on average (erdos_renyi), or per new node (barabasi_albert).",
        low=1,
    )
    repair: bool = key(False, "Whether a fixed topology provides only the initial neighbors.")
    bootstraps: int = number(
        1, "The first nodes of each island, which churn spares.", low=1, high=100
    )
    grace_s: float = number(30.0, "A younger node may end the run without peers.")
    latency_ms_min: float = number(10.0, "One way. It is drawn uniformly for each pair of nodes.")
    latency_ms_max: float = number(60.0, "The upper end of that range.")
    bandwidth_mbit: float = number(100.0, "Upload bandwidth of each node.", low=0.001)
    share_status: bool = key(False, "Whether members exchange their status.")
    limits: Mapping[str, float] = field(
        default_factory=dict,
        metadata={"doc": "Overrides fields of protocols/wire/limits.py, as in limits.shuffle_s=5."},
    )


@dataclass(frozen=True, kw_only=True)
class Churn:
    """Faults: nodes that come and go."""

    leave_per_minute: float = number(0.0, "Fraction of the nodes that leaves.", high=100)
    join_per_minute: float = number(0.0, "New nodes, as a fraction of the nodes.", high=100)
    crash_share: float = fraction(0.5, "Fraction of departures that are power failures.")
    return_s: float = number(0.0, "Mean time until such a node restarts. 0 means never.")
    gone: float = number(0.0, "Fraction of the nodes that is gradually lost for good.", high=0.99)
    gone_s: float = number(300.0, "Time of the first such loss.")
    gone_per_minute: int = number(5, "Nodes that are lost once a minute.", low=1)
    absent: float = number(0.0, "Fraction of the nodes that is off once.", high=0.99)
    absent_s: float = number(0.0, "When they stop.")
    absent_for_s: float = number(60.0, "How long they stay away.", low=2)
    on_share: float = number(1.0, "Fraction of the time that each node is on.", low=0.01, high=1)
    on_s: float = number(60.0, "Mean time for which it stays on.", low=0.1)
    loss_fraction: float = number(
        0.0, "A disaster takes this fraction of the nodes: those with the most links.", high=0.99
    )
    disaster_s: float = number(0.0, "When it happens.")


@dataclass(frozen=True, kw_only=True)
class Partitions:
    """Faults: partitions."""

    partition_s: float = number(0.0, "When a partition into random halves starts.")
    partition_for_s: float = number(0.0, "How long it lasts.")
    contacts: str = key("", "A file with lines `time a b duration`. Nodes meet only then.")
    islands: int = number(
        1, "Groups that start apart. With model gossip, their initial weights differ.", low=1
    )
    islands_until_s: float = number(0.0, "When the islands meet. 0 means never.")
    disjoint_classes: bool = key(False, "Island i has only the classes c with c % islands == i.")


@dataclass(frozen=True, kw_only=True)
class Degradation:
    """Faults: lossy links and slow machines."""

    loss: float = fraction(0.0, "Fraction of frames that are lost. Unlike TCP, nothing resends.")
    slow_share: float = fraction(0.0, "Fraction of the nodes that is slow (gray failure).")
    slow_factor: float = number(10.0, "How many times slower they train.", low=1, high=1e4)


@dataclass(frozen=True, kw_only=True)
class Attacks:
    """Faults: harmful members, who are the last nodes."""

    attack: Code = key("", "An attack on exchanged models, or several names joined by +.")
    attackers: float = number(0.1, "Their fraction. Results cover only the others.", high=0.9)
    outlier_kind: Code = one_of(("", *OUTLIER_KINDS), "Wrong data or updates in sparse mode.")
    outliers: int = number(1, "Number of such members.", low=1)
    equivocators: int = number(0, "They sign different ledger entries for different peers.")
    garblers: int = number(0, "They sign invalid entries, and send garbage.")
    poisoners: int = number(0, "They publish the opposite of their updates, at maximum size.")
    names: int = number(0, "Fake identities under which each poisoner repeats its entries.")
    invited: bool = key(False, "Node 0 invites the others, and uninvited peers don't count.")


@dataclass(frozen=True, kw_only=True)
class Faults(Churn, Partitions, Degradation, Attacks):
    """Faults."""

    faults: Code = key("", "A function that takes a `FaultPlan`, and adds its own faults.")
    heal_s: float = number(0.0, "Faults end this long before the run, so that nodes can recover.")
