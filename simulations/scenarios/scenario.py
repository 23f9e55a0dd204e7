"""A scenario: the keys of all `groups`, and what follows from them.

Keys are flat, so that `--set merge=Mean` needs no path.
"""

from collections.abc import Iterator
from dataclasses import asdict, dataclass, fields, replace
from itertools import pairwise

from p2pnode.config.learning import AVERAGE
from p2pnode.errors import ConfigError, ErrorCode, did_you_mean, with_hints
from p2pnode.protocols.encoding import AUTO, PLAIN
from p2pnode.protocols.learning_mode import ModeSettings
from p2pnode.protocols.modes import LEARNING_MODES, base_mode
from p2pnode.protocols.wire.limits import LAPTOP, PLANNED_MEMBERS_MAX, Limits
from p2pnode.simulations.attacks import Attack
from p2pnode.simulations.scenarios.groups import (
    DETAILS,
    Faults,
    Learning,
    Machines,
    Merging,
    Network,
    RunKeys,
    Scalars,
    Workload,
)
from p2pnode.simulations.scenarios.keys import Values, check_range, takes_code
from p2pnode.user_code.loading import name_of
from p2pnode.user_code.modes import mode_settings


@dataclass(frozen=True, kw_only=True)
class Scenario(RunKeys, Workload, Learning, Merging, Scalars, Machines, Network, Faults):
    """The complete description of one run.

    Raises:
        ConfigError: A value is out of range, or two keys contradict each other.
    """

    def __post_init__(self) -> None:
        for definition in fields(self):
            check_range(definition, getattr(self, definition.name))
        try:
            if self.attack:
                Attack(self.attack)
        except ValueError as error:
            raise ConfigError(
                str(error), "join several with +", code=ErrorCode.UNKNOWN_NAME, subject="attack"
            ) from None
        for key, message in _conflicts(self):
            raise ConfigError(message, code=ErrorCode.CONFLICTING_SETTINGS, subject=key)
        self.core_limits()

    @property
    def fault_keys(self) -> list[str]:
        """The keys that inject faults."""
        harmless = (*DETAILS, "heal_s", "invited")
        keys = [key for key in fields(Faults) if key.name not in harmless]
        return [key.name for key in keys if getattr(self, key.name) != key.default]

    @property
    def has_method(self) -> bool:
        """True for a baseline whose nodes exchange models."""
        return self.baseline not in ("", "alone", "pooled")

    @property
    def is_planned(self) -> bool:
        """True if each node takes a fixed number of steps."""
        return bool(self.steps or self.epochs)

    @property
    def base_mode(self) -> str:
        """`mode`, or the built-in mode that the user's own replaces."""
        return base_mode(self.mode)

    @property
    def with_ledger(self) -> bool:
        """True if nodes share a ledger instead of exchanging models."""
        return not LEARNING_MODES[self.base_mode].exchanges_models

    @property
    def honest_nodes(self) -> int:
        """Number of honest nodes. They are the first of the initial nodes."""
        attackers = round(self.attackers * self.nodes) if self.attack else 0
        return self.nodes - self.garblers - self.equivocators - attackers

    @property
    def poisoning(self) -> range:
        """The numbers of the poisoners."""
        return range(self.honest_nodes - self.poisoners, self.honest_nodes)

    def is_outlier(self, index: int) -> bool:
        """Return True if a node is one of the `outliers`."""
        return self.outlier_kind != "" and self.nodes - self.outliers <= index % self.nodes

    def island(self, index: int) -> int:
        """Return the island of a node."""
        return index % self.nodes * self.islands // self.nodes

    def part(self, index: int) -> tuple[int, int]:
        """Return the index of a node's shard, and the number of shards.

        A node that joins later reuses an earlier node's shard. With `disjoint_classes`, each island
        divides all data among its nodes, which then keep only the island's classes.
        """
        index %= self.nodes
        if not self.disjoint_classes:
            return index, self.nodes
        same_island = [
            node for node in range(self.nodes) if self.island(node) == self.island(index)
        ]
        return same_island.index(index), len(same_island)

    @property
    def bootstrap_nodes(self) -> tuple[int, ...]:
        """The first `bootstraps` nodes of each island."""
        first = [-(-island * self.nodes // self.islands) for island in range(self.islands + 1)]
        return tuple(
            node
            for start, end in pairwise(first)
            for node in range(start, min(end, start + self.bootstraps))
        )

    def faults_after(self, seconds: float) -> list[str]:
        """Return the keys of the faults that have not begun by this time."""
        sizes = {
            "gone_s": self.gone,
            "absent_s": self.absent,
            "disaster_s": self.loss_fraction,
            "partition_s": self.partition_for_s,
        }
        return [key for key, size in sizes.items() if size and getattr(self, key) >= seconds]

    @property
    def without_faults(self) -> Scenario:
        """The same run without faults."""
        defaults: Values = {key.name: key.default for key in fields(Faults)}
        return replace(self, **defaults)

    @property
    def values(self) -> Values:
        """All keys as JSON values. The user's objects appear by their names."""
        values = {key.name: getattr(self, key.name) for key in fields(self)}
        names = {key.name: name_of(values[key.name]) for key in fields(self) if takes_code(key)}
        private = None if self.private is None else asdict(self.private)
        lists = {name: list(value) for name, value in values.items() if isinstance(value, tuple)}
        return values | lists | names | {"private": private}

    @property
    def rests(self) -> bool:
        """True if nodes stop training at a plateau."""
        return self.on_plateau == "auto"

    def mode_settings(self, code: str) -> ModeSettings:
        """Return the learning mode's settings. `code` is the name of the ledger's entry code."""
        derived = {"code": code, "self_weight": self.self_weight or None}
        return mode_settings(self.mode, self.values | derived | {"known_members": self.nodes})

    def core_limits(self) -> Limits:
        """Return the default limits with this scenario's overrides."""
        names = [limit.name for limit in fields(Limits)]
        changed: Values = {}
        for key, value in self.limits.items():
            if key not in names:
                raise ConfigError(
                    f"unknown limit '{key}'{did_you_mean(key, names)}",
                    "see protocols/wire/limits.py for all limits",
                    code=ErrorCode.UNKNOWN_NAME,
                    subject=f"limits.{key}",
                )
            if isinstance(value, bool) or not isinstance(value, int | float):
                raise ConfigError(
                    f"limit {key} is {value!r}; expected a number.",
                    code=ErrorCode.INVALID_VALUE,
                    subject=f"limits.{key}",
                )
            changed[key] = type(getattr(LAPTOP, key))(value)
        try:
            return replace(LAPTOP, **changed)
        except ValueError as error:
            raise ConfigError(
                str(error), "change [limits]", code=ErrorCode.INVALID_VALUE, subject="limits"
            ) from None


def _conflicts(scenario: Scenario) -> Iterator[tuple[str, str]]:
    """Yield each key that contradicts another, with a message that includes the remedy."""
    has_churn = scenario.leave_per_minute or scenario.join_per_minute
    if has_churn and scenario.topology != "overlay" and not scenario.repair:
        yield (
            "topology",
            with_hints(
                "churn needs a self-repairing overlay", "set topology=overlay or repair=true"
            ),
        )
    if scenario.repair and scenario.topology == "overlay":
        yield (
            "repair",
            with_hints("the overlay repairs itself", "set a fixed topology", "leave out repair"),
        )
    has_hubs = scenario.mode == "models" and scenario.topology != "overlay"
    if scenario.without_data and (scenario.merge_tolerance or scenario.is_planned or not has_hubs):
        yield (
            "without_data",
            "without_data needs mode=models, a fixed topology, merge_tolerance=0, and no plan.",
        )
    if scenario.with_ledger and not (scenario.same_init or scenario.pretrain_steps):
        yield (
            "same_init",
            with_hints(
                "a ledger needs equal initial weights", "set same_init=true or pretrain_steps"
            ),
        )
    if scenario.with_ledger and scenario.encoding not in (AUTO, PLAIN):
        yield "encoding", with_hints("the ledger modes don't send models", "leave out encoding")
    has_records = scenario.with_ledger and scenario.is_planned and not scenario.baseline
    if has_records and scenario.nodes > PLANNED_MEMBERS_MAX:
        line = f"a planned run can have {PLANNED_MEMBERS_MAX} members"
        yield "nodes", with_hints(line, "leave out steps and epochs", "lower nodes")
    if scenario.mode == "scalars" and scenario.device != "cpu":
        yield "device", with_hints("scalars mode is simulated on the CPU", "leave out device")
    if scenario.latency_ms_min > scenario.latency_ms_max:
        yield "latency_ms_min", with_hints("latency_ms_min is above latency_ms_max", "swap them")
    if scenario.islands > scenario.nodes:
        yield "islands", with_hints("there are more islands than nodes", "lower islands")
    if scenario.islands_until_s > scenario.seconds:
        yield (
            "islands_until_s",
            with_hints("islands_until_s is after the end", "lower it", "leave it out"),
        )
    if late := scenario.faults_after(scenario.seconds - scenario.heal_s):
        end = "faults end" if scenario.heal_s else "the run ends"
        line = f"{end} before {late[0]}, so that fault would never happen"
        yield late[0], with_hints(line, f"lower {late[0]}", "raise seconds")
    if scenario.bootstraps > scenario.nodes:
        yield "bootstraps", with_hints("there are more bootstraps than nodes", "lower bootstraps")
    if scenario.honest_nodes - scenario.poisoners < scenario.bootstraps:
        yield (
            "nodes",
            with_hints(
                "there are too few honest nodes for the bootstraps",
                "lower attackers, equivocators, garblers or poisoners",
            ),
        )
    if scenario.attack and scenario.with_ledger:
        yield (
            "attack",
            with_hints("attack needs mode=models or modest", "in sparse mode, use outlier_kind"),
        )
    if scenario.attack and scenario.attackers and scenario.honest_nodes == scenario.nodes:
        yield (
            "attackers",
            with_hints("the number of attackers rounds to zero", "raise attackers or nodes"),
        )
    if scenario.outlier_kind and scenario.mode != "sparse":
        yield "mode", "outlier_kind needs mode=sparse."
    if scenario.is_planned and scenario.quiet_s:
        yield "steps", "steps and epochs need quiet_s=0."
    if scenario.rests and (scenario.is_planned or scenario.private or scenario.baseline):
        yield "on_plateau", "on_plateau=auto needs a swarm without steps, epochs or private."
    if scenario.steps and scenario.epochs:
        yield (
            "epochs",
            with_hints("steps and epochs both set the plans", "set epochs=0 or steps=[]"),
        )
    if scenario.outer_step == AVERAGE and scenario.mode != "sparse":
        yield "outer_step", "outer_step needs mode=sparse."
    if scenario.outlier_kind and scenario.outliers >= scenario.nodes:
        yield "outliers", with_hints("all nodes would be outliers", "lower outliers")
    if scenario.poisoners and not scenario.with_ledger:
        yield (
            "poisoners",
            with_hints("poisoners need a ledger", "set mode to sparse or scalars", "use attack"),
        )
    if (scenario.equivocators or scenario.garblers) and not scenario.with_ledger:
        yield (
            "mode",
            with_hints("equivocators and garblers need a ledger", "set mode to sparse or scalars"),
        )
    if scenario.loss_fraction and not scenario.disaster_s:
        yield (
            "disaster_s",
            with_hints("loss_fraction needs the time of the disaster", "set disaster_s"),
        )
    if scenario.disjoint_classes and scenario.islands == 1:
        yield (
            "disjoint_classes",
            with_hints("disjoint_classes needs islands", "set islands=2 or more"),
        )
    if scenario.baseline and scenario.disjoint_classes:
        yield (
            "disjoint_classes",
            with_hints("baselines have no islands", "skew the classes with alpha instead"),
        )
    keeps_nodes = str(scenario.baseline).startswith(("sgp", "choco"))  # They have a state per node.
    keys = [key for key in scenario.fault_keys if keeps_nodes or key != "gone"]
    if scenario.has_method and keys:
        yield (
            keys[0],
            with_hints(
                f"the baseline {name_of(scenario.baseline)} can't simulate {', '.join(keys)}",
                "add an arm without faults",
                "use only the baselines alone and pooled",
            ),
        )
