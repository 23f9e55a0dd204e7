"""A scenario: one frozen dataclass, read from TOML and changed by `key=value`.

Owns the names, types and ranges of scenario keys. They are flat, so that `--set merge=FedAvg` needs
no path; only the protocols' limits have a table of their own (`[limits]`,
`--set limits.shuffle_s=5`). An unknown key is an error that names the nearest key. Must never read
anything but the given file. A number that can be switched off is off at 0.
"""

from __future__ import annotations

import json
import math
import tomllib
from collections.abc import Callable, Iterable, Mapping
from dataclasses import Field, asdict, dataclass, field, fields, replace
from itertools import pairwise
from pathlib import Path
from random import Random
from typing import Any

from p2pnode.errors import ConfigError, did_you_mean
from p2pnode.protocols.encoding import ENCODINGS, PLAIN
from p2pnode.protocols.learning_mode import ModeSettings
from p2pnode.protocols.merging import RULES
from p2pnode.protocols.modes import LEARNING_MODES, make_settings, modes_using
from p2pnode.protocols.wire.limits import LAPTOP, Limits
from p2pnode.simulations.attacks import Attack
from p2pnode.simulations.environment.world import World
from p2pnode.tasks.partition import SPLITS

# --- random faults --------------------------------------------------------------------------------
# Random faults for scenarios with `draw = "swarm"`: each seed draws which faults happen, and how
# bad they are.
#
# Owns which keys are drawn, how often and from which range. Other keys keep the scenario's value.
# `--set` overrides drawn keys too, so that a failing seed can be analysed. Must never draw a fault
# that no node could recover from: bootstraps are never gone for good, since a node that lost its
# state knows no other address.
#
# Idea: swarm testing (Groce et al. 2012: tests that leave features out find more than tests with
# all features); TigerBeetle's VOPR.


Values = dict[str, Any]  # by scenario key
SHAPES = ("halves", "lopsided", "one", "one_way", "bridge", "flapping")

# Draws a group of keys. Ranges: docs of the test catalogue (M4, M7, M11), shortened to runs of a
# minute
Draw = Callable[[Random, float], Values]
GROUPS: tuple[tuple[float, Draw], ...] = (
    (0.5, lambda r, end: {"loss": r.uniform(0, 0.3)}),
    (0.4, lambda r, end: {"duplicate": r.uniform(0, 0.5), "reorder_s": r.uniform(0, 5)}),
    (0.3, lambda r, end: {"reorder": r.uniform(0, 0.3), "reorder_s": r.uniform(0, 5)}),
    (0.3, lambda r, end: {"spike_per_minute": r.uniform(0, 4), "spike_s": r.uniform(0.1, 3)}),
    (0.3, lambda r, end: {"clog_per_minute": r.uniform(1, 6), "clog_s": r.uniform(1, 8)}),
    (0.2, lambda r, end: {"bandwidth_low": 10 ** r.uniform(-3, 0)}),
    (0.3, lambda r, end: {"link_breaks_per_minute": r.uniform(0, 6)}),
    (
        0.4,
        lambda r, end: {
            "crash_per_minute": r.uniform(0.2, 3),
            "crash_s": r.uniform(0.5, 15),
            "torn_share": r.random(),
        },
    ),
    (0.3, lambda r, end: {"pause_per_minute": r.uniform(0.2, 2), "pause_s": r.uniform(1, 15)}),
    (
        0.3,
        lambda r, end: {"disk_full_per_minute": r.uniform(0.2, 2), "disk_full_s": r.uniform(1, 15)},
    ),
    (
        0.2,
        lambda r, end: {
            "slow_share": r.uniform(0.1, 0.4),
            "slow_factor": r.uniform(2, 20),
            "slow_ms": r.uniform(0, 500),
        },
    ),
    (0.3, lambda r, end: {"leave_per_minute": r.uniform(0, 0.8), "return_s": r.choice([0, 5, 15])}),
    (0.2, lambda r, end: {"join_per_minute": r.uniform(0, 0.5)}),
    (0.1, lambda r, end: {"flash_crowd": r.randrange(2, 6), "flash_s": r.uniform(0, end)}),
    (0.2, lambda r, end: {"on_share": r.uniform(0.4, 0.9), "on_s": r.uniform(5, 20)}),
    (0.1, lambda r, end: {"battery_steps": r.randrange(20, 80), "charge_s": r.uniform(5, 20)}),
    (0.1, lambda r, end: {"islands": 2, "islands_until_s": r.uniform(5, end)}),
    (
        0.4,
        lambda r, end: {
            "partition_shape": r.choice(SHAPES),
            "partition_s": (start := r.uniform(0, end / 2)),
            "partition_for_s": r.uniform(1, end - start),
            "flap_s": r.uniform(1, 10),
        },
    ),
)


def drawn(seed: int, seconds: float, heal_s: float) -> Values:
    """Return the keys that `seed` draws for a run of `seconds` whose faults end `heal_s` before its
    end.

    Odd and even seeds differ in mode. Islands have twice as long to heal: models that learned
    separately approach each other in bounded steps, over ten or more rounds.
    """
    randomness = World(seed).randomness("swarm")
    found: Values = {
        "nodes": randomness.randrange(4, 9),
        "mode": "scalars" if seed % 2 else "models",
    }
    found["bootstraps"] = randomness.choice([1, 1, 2])
    found["checkpoint_every_s"] = randomness.choice([2.0, 5.0, 10.0])
    for share, draw in GROUPS:
        if randomness.random() < share:
            found |= draw(randomness, seconds - heal_s)
    if found["mode"] == "scalars" and randomness.random() < 0.2:
        found[randomness.choice(["equivocators", "garblers"])] = 1
    if "islands" in found:
        found |= {"seconds": seconds + heal_s, "heal_s": 2 * heal_s}
    return found


WANTED = {
    "tuple[int, ...]": "a list of whole numbers above zero",
    "Mapping[str, float]": "a table",
    "str": "text",
    "int": "a whole number",
    "float": "a number",
    "bool": "true or false",
}


def within(default: float, low: float = 0, high: float = 1e7) -> Any:
    """Make a numeric key from `low` to `high`."""
    return field(default=default, metadata={"low": low, "high": high})


def share(default: float) -> Any:
    """Make a key that is a part of one."""
    return within(default, 0, 1)


def one_of(default: str, *others: str) -> Any:
    """Make a key that takes one of these words."""
    return field(default=default, metadata={"words": (default, *others)})


def typed(known: Field[Any], value: Any) -> Any:
    """Return `value` converted to the key's type. Raises ConfigError when it doesn't fit."""
    match known.type, value:
        case ("float", int() | float()) if not isinstance(value, bool):
            return float(value)
        case _ if known.type == type(value).__name__:  # int, bool, str
            return value
        case "Mapping[str, float]", dict():
            return value
        case "tuple[int, ...]", list() if all(isinstance(one, int) and one > 0 for one in value):
            return tuple(value)
    raise ConfigError(f"scenario key {known.name} is {value!r}; give {WANTED[str(known.type)]}.")


def check_range(known: Field[Any], value: Any) -> None:
    """Raise ConfigError when a number is out of range, or a word isn't allowed."""
    if "low" in known.metadata:
        low = known.metadata["low"]
        high = known.metadata["high"]
        if not (math.isfinite(value) and low <= value <= high):
            raise ConfigError(
                f"scenario key {known.name} is {value}; give one from {low:g} to {high:g}."
            )
    words = known.metadata.get("words", (value,))
    if value not in words:
        listed = ", ".join(word or '""' for word in words)  # the empty one as TOML writes it
        raise ConfigError(
            f"there is no {known.name} '{value}'{did_you_mean(value, words)}; take one of {listed}."
        )


LIES = ("opposite", "opposite8", "noise8", "sly")
ODD = ("shifted", "inverted", "unnormalised", "random", *LIES)


@dataclass(frozen=True, slots=True)
class Faults:
    """Keys of faults. Times in virtual seconds."""

    heal_s: float = within(0.0)  # faults end this long before the end of the run
    grace_s: float = within(30.0)  # a node younger than this may be without peers

    # nodes that come and go
    leave_per_minute: float = within(0.0, 0, 100)  # share of the nodes
    join_per_minute: float = within(0.0, 0, 100)
    # Of the nodes that leave or go off: they lose power, without a goodbye.
    crash_share: float = share(0.5)
    # A node that lost power restarts after 0.5 to 1.5 times this; 0: never.
    return_s: float = within(0.0)

    # nodes that lose power for good, so many at the same moment of each minute …
    gone: float = within(0.0, 0, 0.99)  # … until this share of the first `nodes` is gone
    gone_s: float = within(300.0)  # … from this time on
    gone_per_minute: int = within(5, 1)

    # nights: nodes that are off from time to time, and then restart from their disks; all begin on,
    # bootstraps have nights too
    on_share: float = within(1.0, 0.01, 1)  # of the time that a node is on; 1: always
    # Mean time between nights (exponential distribution, as their length) ….
    on_s: float = within(60.0, 0.1)
    # … or, above 0: on for `on_share` of each day of this length, by longitude.
    day_s: float = within(0.0)

    # Local steps or probes that a battery lasts for, then the node is off ….
    battery_steps: int = within(0)
    charge_s: float = within(60.0, 2)  # … for this long; 0 steps: no batteries
    flash_crowd: int = within(0)  # nodes that join at the same time …
    flash_s: float = within(0.0)  # … at this time

    # partitions
    partition_s: float = within(0.0)  # start of a partition, across which no frame passes …
    partition_for_s: float = within(0.0)  # … and its length; 0: no partition
    # halves · lopsided: a tenth and the rest · one: a node and the rest · one_way: halves, with
    # frames in one direction only · bridge: halves, and one node that reaches both · flapping:
    # halves, partitioned and connected by turns
    partition_shape: str = one_of(*SHAPES)
    flap_s: float = within(10.0, 0.01)  # flapping: the length of each turn

    # a contact trace, relative to the scenario or to the working directory: lines
    # `time a b duration` (faults/nemesis.py). Nodes reach each other only during their contacts
    contacts: str = ""

    # islands: parts of the swarm (equal ranges of node numbers; new nodes in turn) that have never
    # had contact. Each has its own bootstraps and, with same_init, its own first model; all nodes
    # know all bootstraps
    islands: int = within(1, 1)
    islands_until_s: float = within(0.0)  # when the islands can reach each other; 0: never
    # True: an island has only the classes whose number mod `islands` is its own.
    disjoint_classes: bool = False

    # a disaster: many nodes lose power for good, bootstraps too
    disaster_s: float = within(0.0)  # when it happens
    loss_fraction: float = within(0.0, 0, 0.99)  # share of the nodes that are up; 0: no disaster
    disaster_victims: str = one_of("linked", "random")  # linked: those with the most links
    # with a fixed topology: false: a node never has other neighbors; true: they are its first
    # contacts
    repair: bool = False

    # links
    # Links that break, per node; both ends are told at once.
    link_breaks_per_minute: float = within(0.0)
    # Share of frames that are lost: stricter than TCP, which would send them again.
    loss: float = share(0.0)

    # Share of frames that arrive twice, the second time up to reorder_s later.
    duplicate: float = share(0.0)
    # Share of frames that arrive up to reorder_s late, and are overtaken.
    reorder: float = share(0.0)
    reorder_s: float = within(1.0)
    spike_per_minute: float = within(0.0)  # latency spikes per node …
    spike_s: float = within(0.5)  # … with this much more latency, in both directions, for 5 s
    # clogging: a random half of the nodes is blocked one by one within clog_s, and released in
    # another order within the next; frames from and to them wait
    clog_per_minute: float = within(0.0)
    clog_s: float = within(5.0, 0.001)
    # Each uplink's share of bandwidth_mbit is drawn between this and 1, every 10 s.
    bandwidth_low: float = within(1.0, 0.0001, 1)

    # faults of machines: each so often a minute, for 0.5 to 1.5 times the given seconds
    pause_per_minute: float = within(0.0)  # per node: the process is paused, and events wait for it
    pause_s: float = within(5.0)
    crash_per_minute: float = within(0.0)  # per node: it loses power while writing; bootstraps too
    crash_s: float = within(5.0, 0.001)
    # Of crashes: the newest checkpoint is unreadable, the one before is used.
    torn_share: float = share(0.2)
    disk_full_per_minute: float = within(0.0)  # per node: writes wait
    disk_full_s: float = within(10.0)
    slow_share: float = share(0.0)  # share of gray nodes, which are up but slow at everything
    slow_factor: float = within(10.0, 1, 1e4)  # their training is this many times slower
    slow_ms: float = within(0.0)  # and frames from and to them take this much longer

    # byzantine nodes, among the first `nodes`
    equivocators: int = within(0)  # the last ones: they sign different entries for different peers
    garblers: int = within(0)  # those before them: they sign invalid entries, and send garbage
    # where there is a ledger, and the nodes before them: they publish the opposite of what they
    # learned, as large as counts
    poisoners: int = within(0)
    names: int = within(0)  # poisoners publish everything again under so many made-up names
    # The first node bans a poisoner that has published so many entries; 0: never.
    ban_entries: int = within(0)
    # The first node creates the swarm and invites all others; peers without an invitation don't
    # count.
    invited: bool = False

    # with sparse updates: the difference of the last members: how they prepare data, or what they
    # publish of it (training/zeroth_order.py). They mean no harm, but for those that lie
    odd: str = one_of("", *ODD)
    outliers: int = within(1, 1)
    # at the end, compare each member's model with one trained alone, on data like its own
    compare_members: bool = False

    # the attack laboratory: what attackers do to learning by gossip (simulations/attacks), several
    # joined by `+`; "": no attackers
    attack: str = ""
    # Share of the first `nodes`, the last of them; results are of all others.
    attackers: float = within(0.1, 0, 0.9)


SHIPPED = Path(__file__).parent
REGRESSIONS = SHIPPED / "regressions.toml"  # not a scenario, but seeds of scenarios

KEPT = ("heal_s", "grace_s", "repair")  # keys of faults that a run without faults keeps

TOPOLOGIES = ("overlay", "fully_connected", "ring", "k_regular", "erdos_renyi", "barabasi_albert")
SHIFTS = ("", "rotated", "inverted")  # simulations/training/data.py


@dataclass(frozen=True, slots=True)
class Scenario(Faults):
    """One run. Times in virtual seconds; `seed` decides everything random."""

    name: str = "unnamed"
    seed: int = within(1, 0, 2**63 - 1)
    # Swarm: each seed draws its own faults (simulations/scenarios/scenario.py).
    draw: str = one_of("", "swarm")
    nodes: int = within(20, 1, 100_000)
    seconds: float = within(60.0, 0.001)
    # faithful: real cores, frames, signatures, network · fast: rounds and merges alone, without
    # faults (simulations/fast.py)
    fidelity: str = one_of("faithful", "fast")

    # the task
    task: str = "digits"
    alpha: float = within(0.0)  # Dirichlet concentration of labels, or of sizes; 0: IID
    # how data are divided: by labels or sizes, with alpha; by classes, so many a node; by owners,
    # where the task names the owner of each sample; by times, a period of its own for each node
    split: str = one_of(*SPLITS)
    node_classes: int = within(2, 1)
    node_samples: int = within(0)  # samples per node, drawn from its part of the data; 0: all of it
    same_init: bool = False  # True: all nodes (of an island) start from the same parameters
    # Widths of an MLP (Xavier-uniform, zero biases) that replaces the task's model; (): none.
    hidden: tuple[int, ...] = ()
    # True: a small CNN replaces the task's model, whose inputs are square images.
    convolutional: bool = False
    # Above 0: all start from one model, trained so long on all data.
    pretrain_steps: int = within(0)
    # Applied to the nodes' and the test images, not to those of pretraining; "": none.
    shift: str = one_of(*SHIFTS)
    lr: float = within(0.0, 0, 100)  # above 0: SGD with the next two replaces the task's optimizer
    momentum: float = within(0.0, 0, 0.9999)
    weight_decay: float = within(0.0, 0, 1)
    batch_size: int = within(0)  # 0: the task's own
    test_samples: int = within(2000, 1)  # number of test samples that are evaluated
    evaluate_s: float = within(5.0, 0.001)  # between two points of the series
    target_accuracy: float = share(0.0)  # mean accuracy that the run must reach by its end; 0: none
    # torch threads, fixed so that sums are too. Small models gain nothing from two, and on a busy
    # machine two wait for each other (measured: churn, 60 virtual s beside three other jobs on two
    # cores: 8 s with one, 43 s with two)
    threads: int = within(1, 1, 256)
    # where models are trained, merged and tested, as the daemon's key. Not auto: a seed is then
    # another run on another machine
    device: str = one_of("cpu", "auto", "cuda")

    # learning
    merge: str = one_of(*RULES)
    encoding: str = one_of(*ENCODINGS)  # how models travel
    local_steps: int = within(20, 1)
    fan_out: int = within(2, 1)
    merge_inputs_max: int = within(4, 1)
    cycle_s: float = within(0.0)
    self_weight: float = within(0.0, 0, 0.9999)  # 0: by age and samples, as for other models
    # How bad a merge may be on local data, as the daemon's key; 0: accept all.
    merge_tolerance: float = within(1.5, 0, 1e9)
    # How far local steps begin beyond a merged model, as the daemon's key.
    merge_momentum: float = within(0.4, 0, 0.95)

    # MoDeST
    trainers: int = within(10, 2, 64)  # in a round
    # A node that wasn't drawn for so many fetches the newest model.
    rest_rounds: int = within(20, 1)

    # ledger mode; local_steps is how many probes are made in a row, cycle_s as above. 0 and "": as
    # the task's recipe has it
    mode: str = one_of(*LEARNING_MODES)  # how nodes learn: a mode in protocols/modes.py
    byzantine_max: int = within(0, 0, 99)  # sparse, scalars: as of the daemon's key
    code: str = ""
    scalar_lr: float = within(0.0, 0, 100)
    epsilon: float = within(0.0, 0, 1)
    scale: float = within(0.0, 0, 1e9)
    schedule: str = ""
    horizon: int = within(0, 0, 2**48)
    batch_entries: int = within(256, 1)
    batch_wait_s: float = within(5.0)
    # Learning pauses so long before the end: then all ledgers must be equal; 0: never.
    quiet_s: float = within(0.0)

    # the machines
    step_s: float = within(0.05, 1e-6)  # one local step on an average machine
    # Each training takes 1 - jitter … 1 + jitter times as long.
    step_jitter: float = within(0.2, 0, 0.99)
    # Each machine permanently takes 1 - spread … 1 + spread times as long.
    speed_spread: float = within(0.0, 0, 0.99)
    spsa_step_s: float = within(0.05, 1e-6)  # one probe: two losses, no gradient
    merge_s: float = within(0.02)
    fsync_s: float = within(0.005)
    # a node restarts from its last checkpoint, as the daemon does; 0: there is none, and its model
    # and state are lost
    checkpoint_every_s: float = within(30.0)
    start_s: float = within(2.0)  # nodes start at random within this time

    # the network
    # Overlay: nodes know the bootstraps, and the membership protocol does the rest.
    topology: str = one_of(*TOPOLOGIES)
    # Links per node (k_regular), expected (erdos_renyi), of a new node (barabasi_albert).
    degree: int = within(4, 1)
    bootstraps: int = within(1, 1, 100)  # the first nodes (of each island), which never leave
    latency_ms_min: float = within(10.0)  # one way; drawn uniformly for each pair of nodes
    latency_ms_max: float = within(60.0)
    bandwidth_mbit: float = within(100.0, 0.001)  # uplink of each node
    dial_timeout_s: float = within(5.0, 0.001)  # until a dial to a machine that is off fails
    share_status: bool = False  # members send each other their status, as of the daemon's key

    limits: Mapping[str, float] = field(default_factory=dict)  # of protocols.wire.limits.Limits

    def __post_init__(self) -> None:
        for known in fields(self):
            check_range(known, getattr(self, known.name))
        if wrong := _inconsistent(self):
            raise ConfigError(wrong)
        self.core_limits()

    @property
    def must_be_connected(self) -> bool:
        """True if the run must end with one connected overlay.

        Not if fixed neighbors were lost, islands are never joined, or nodes meet only during
        contacts.
        """
        if self.contacts:
            return False
        lost = self.loss_fraction and self.topology != "overlay" and not self.repair
        return not lost and (self.islands == 1 or self.islands_until_s > 0)

    @property
    def with_ledger(self) -> bool:
        """True if nodes write a ledger, whose sum is the model, in place of exchanging models."""
        return not LEARNING_MODES[self.mode].exchanges_models

    @property
    def honest_nodes(self) -> int:
        """Number of honest nodes among the first `nodes`; the others are the last ones."""
        attackers = round(self.attackers * self.nodes) if self.attack else 0
        return self.nodes - self.garblers - self.equivocators - attackers

    @property
    def poisoning(self) -> range:
        """Nodes that publish the opposite of what they learned."""
        return range(self.honest_nodes - self.poisoners, self.honest_nodes)

    def is_odd(self, index: int) -> bool:
        """Return True if a node is one of the odd members."""
        return self.odd != "" and self.nodes - self.outliers <= index % self.nodes

    def island(self, index: int) -> int:
        """Return the island of a node."""
        return index % self.nodes * self.islands // self.nodes

    def part(self, index: int) -> tuple[int, int]:
        """Return a node's part of the data, and the number of parts.

        A node that joins later has the part of an earlier one.

        Where islands have classes of their own, each island divides all data among its nodes, which
        then keep only those classes.
        """
        index %= self.nodes
        if not self.disjoint_classes:
            return index, self.nodes
        mates = [one for one in range(self.nodes) if self.island(one) == self.island(index)]
        return mates.index(index), len(mates)

    @property
    def bootstrap_nodes(self) -> tuple[int, ...]:
        """First `bootstraps` nodes of each island."""
        first = [-(-island * self.nodes // self.islands) for island in range(self.islands + 1)]
        return tuple(
            one
            for start, end in pairwise(first)
            for one in range(start, min(end, start + self.bootstraps))
        )

    @property
    def control(self) -> Scenario:
        """The same run without faults."""
        off: Values = {one.name: one.default for one in fields(Faults) if one.name not in KEPT}
        return replace(self, draw="", **off)

    @property
    def values(self) -> Values:
        """All keys, from which `build` makes this scenario again, also in another process."""
        return {**asdict(self), "hidden": list(self.hidden)}

    def mode_settings(self, code: str) -> ModeSettings:
        """Return the settings of the mode that nodes learn in.

        `code`: the recipe's, where there is one.
        """
        return make_settings(
            self.mode, self.values | {"code": code, "self_weight": self.self_weight or None}
        )

    def core_limits(self) -> Limits:
        """Return the default limits with this scenario's changes.

        Raises ConfigError for unknown or inconsistent ones.
        """
        names = [known.name for known in fields(Limits)]
        changed: Values = {}
        for key, value in self.limits.items():
            if key not in names:
                raise ConfigError(
                    f"there is no limit '{key}'{did_you_mean(key, names)}; "
                    "protocols/wire/limits.py lists them."
                )
            if isinstance(value, bool) or not isinstance(value, int | float):
                raise ConfigError(f"limit {key} is {value!r}; give a number.")
            changed[key] = type(getattr(LAPTOP, key))(value)
        try:
            return replace(LAPTOP, **changed)
        except ValueError as error:
            raise ConfigError(f"{error}; change [limits].") from None


def load(source: str, changes: Iterable[str] = (), seed: int | None = None) -> Scenario:
    """Load a TOML file, or the shipped scenario of that name, and apply `key=value` changes.

    Raises ConfigError.
    """
    path = _find(source)
    values = _read(path)
    values.pop("sweep", None)
    values.setdefault("name", path.stem)
    changed: Values = {"limits": values["limits"]} if "limits" in values else {}
    for change in changes:
        _set(changed, change)
    if seed is not None:
        changed["seed"] = seed
    if (values | changed).get("draw") == "swarm":
        undrawn = build(values | changed | {"draw": ""})
        if not 0 < undrawn.heal_s < undrawn.seconds:
            raise ConfigError(
                "drawn faults must end before the run does; set heal_s above 0 and below seconds."
            )
        found = drawn(undrawn.seed, undrawn.seconds, undrawn.heal_s)
        mine = {"seconds", "heal_s"}  # a change of one of them keeps both
        values |= {
            key: value
            for key, value in found.items()
            if key not in mine or not mine & changed.keys()
        }
    if (
        (mode := LEARNING_MODES.get(str(changed.get("mode"))))
        and not mode.exchanges_models
        and "encoding" not in changed
    ):
        values.pop("encoding", None)  # the scenario's own encoding is only for exchanged models
    values |= changed
    for key in changed:
        if (users := modes_using(key)) and values.get("mode", "models") not in users:
            raise ConfigError(
                f"{key} does nothing with mode '{values['mode']}'; it is for {' and '.join(users)}."
            )
    if isinstance(trace := values.get("contacts"), str) and (path.parent / trace).is_file():
        values["contacts"] = str(path.parent / trace)
    return build(values)


def sweep_of(source: str) -> dict[str, list[str]]:
    """Return the `[sweep]` of a scenario: keys with their values, as `--set` takes them.

    Raises ConfigError.
    """
    sweep = _read(_find(source)).get("sweep", {})
    if not isinstance(sweep, dict):
        raise ConfigError(
            "sweep is a table: write [sweep], and below it lists such as seed = [1, 2, 3]."
        )
    for key, several in sweep.items():
        if not isinstance(several, list) or not several:
            raise ConfigError(
                f"{key} in [sweep] is {several!r}; give a list of values, such as seed = [1, 2, 3]."
            )
    return {
        key: [one if isinstance(one, str) else json.dumps(one) for one in several]
        for key, several in sweep.items()
    }


def _read(path: Path) -> Values:
    try:
        return tomllib.loads(path.read_text("utf-8-sig"))  # Windows writes a byte order mark
    except (OSError, UnicodeDecodeError) as error:
        raise ConfigError(f"scenario {path} can't be read: {error}; give a TOML file.") from None
    except tomllib.TOMLDecodeError as error:
        raise ConfigError(f"scenario {path} isn't TOML: {error}; correct it there.") from None


def build(values: Values) -> Scenario:
    """Make a scenario from plain values.

    Raises ConfigError for an unknown key, a wrong type or a number out of range.
    """
    known = {one.name: one for one in fields(Scenario)}
    for key in values:
        if key not in known:
            raise ConfigError(
                f"there is no scenario key '{key}'{did_you_mean(key, known)}; "
                "simulations/scenarios/scenario.py lists them."
            )
    return Scenario(**{key: typed(known[key], value) for key, value in values.items()})


def shipped() -> list[str]:
    """Return the names of the scenarios that come with the package."""
    return sorted(path.stem for path in SHIPPED.glob("*.toml") if path != REGRESSIONS)


def _find(source: str) -> Path:
    path = Path(source)
    if path.is_file():
        return path
    named = SHIPPED / f"{source.removesuffix('.toml')}.toml"
    if path.name == source and named.is_file():
        return named
    raise ConfigError(
        f"there is no scenario {source}; give a TOML file or one of {', '.join(shipped())}."
    )


def _set(values: Values, change: str) -> None:
    """Apply `key=value`; the value is TOML, or else plain text."""
    key, equals, text = change.partition("=")
    if not equals or not key.strip():
        raise ConfigError(f"'{change}' is no change; write key=value, such as nodes=50.")
    try:
        value = tomllib.loads(f"value = {text}")["value"]
    except tomllib.TOMLDecodeError:
        value = text.strip()
    table, dot, name = key.strip().partition(".")
    if not dot:
        values[table] = value
    elif table == "limits":
        values["limits"] = {**values.get("limits", {}), name: value}
    else:
        raise ConfigError(f"'{key.strip()}' is no scenario key; only limits has keys of its own.")


def _inconsistent(scenario: Scenario) -> str | None:
    """Return why keys contradict each other, as a sentence that says what to do; None when they
    don't.
    """
    try:
        if scenario.attack:
            Attack(scenario.attack)
    except ValueError as error:
        return f"{error}; several are joined by +."
    churns = scenario.leave_per_minute or scenario.join_per_minute
    if churns and scenario.topology != "overlay" and not scenario.repair:
        return (
            "nodes that come and go need an overlay that repairs itself; set topology=overlay or "
            "repair=true, or no churn."
        )
    if scenario.repair and scenario.topology == "overlay":
        return (
            "repair is for a given graph, the overlay repairs itself; set a topology or leave "
            "repair out."
        )
    if scenario.hidden and scenario.convolutional:
        return "hidden and convolutional both replace the task's model; leave one out."
    if scenario.with_ledger and not (scenario.same_init or scenario.pretrain_steps):
        return "a ledger sums changes of one model; set same_init=true or pretrain_steps."
    if scenario.with_ledger and scenario.encoding != PLAIN:
        return "where there is a ledger no models travel; leave encoding out."
    if scenario.with_ledger and scenario.device != "cpu":
        return "where there is a ledger nodes train on the CPU; leave device out."
    if scenario.latency_ms_min > scenario.latency_ms_max:
        return "latency_ms_min is above latency_ms_max; exchange them."
    if scenario.islands > scenario.nodes:
        return "there are more islands than nodes; lower islands."
    if scenario.islands_until_s > scenario.seconds:
        return "islands_until_s is after the end; lower it, or leave it out and they never meet."
    if scenario.gone and scenario.gone_s >= scenario.seconds:
        return "the run ends before any node is gone; lower gone_s, or leave gone out."
    if scenario.bootstraps > scenario.nodes:
        return "there are more bootstraps than nodes; lower bootstraps."
    if scenario.honest_nodes - scenario.poisoners < scenario.bootstraps:
        return (
            "attackers are no bootstraps, so there are too few nodes for them; lower attackers, "
            "equivocators, garblers or poisoners."
        )
    if scenario.attack and scenario.with_ledger:
        return (
            "an attack is on models that nodes exchange; set mode to models or modest, or leave "
            "it out."
        )
    if (scenario.odd or scenario.compare_members) and scenario.mode != "sparse":
        return "odd and compare_members are for sparse updates; set mode=sparse, or leave them out."
    if scenario.odd and scenario.outliers >= scenario.nodes:
        return "all nodes would be odd; lower outliers."
    if scenario.poisoners and not scenario.with_ledger:
        return (
            "poisoners write into a ledger; set mode to sparse or scalars, or an attack in their "
            "place."
        )
    if scenario.loss_fraction and not scenario.disaster_s:
        return "loss_fraction needs the moment of the disaster; set disaster_s."
    if scenario.disjoint_classes and scenario.islands == 1:
        return "disjoint_classes is for islands; set islands=2 or more, or leave it out."
    if scenario.day_s and scenario.on_share == 1:
        return "with day_s a node is on for a share of each day; set on_share below 1."
    return None
