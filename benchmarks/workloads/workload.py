"""A workload is a script, its sites, their links, and optional faults."""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Literal

from benchmarks.common.data import Pairs
from benchmarks.workloads.recipe import Batches, Recipe
from benchmarks.workloads.sites import Sites
from benchmarks.workloads.study import Story, calm

RESNET18_PARAMETERS = 11_200_000
RESNET18_GRADIENT_BYTES = 161_720  # With `share_gradients`.
UNEQUAL_MACHINES = (1.0, 2.0, 1.0, 1.5)
# These frameworks keep their state per process, so that several members can't share one.
FRAMEWORK_SCRIPTS = ("lightning_module", "hf_trainer")


@dataclass(frozen=True, slots=True, kw_only=True)
class Links:
    """The sites' connections in virtual time. Downloads are unlimited.

    Attributes:
        mbit: Each site's upload rate in Mbit/s, repeated as needed.
        round_trip_s: Between any two machines.
        parameters: If positive, updates travel as those of a model of this size would.
        gradient_bytes: If positive, shared gradients travel as if they had this size.
        relay_mbit: If positive, the last site is connected through a relay with this upload rate.
    """

    mbit: Sequence[float] = (20.0,)
    round_trip_s: float = 0.04
    parameters: int = 0
    gradient_bytes: int = 0
    relay_mbit: float = 0.0


@dataclass(frozen=True, slots=True, kw_only=True)
class Workload:
    """One row of a table.

    Attributes:
        title: Describes the row.
        script: The module in `scripts` that all sites run.
        sites: Takes a seed.
        batches: How they apply the recipe.
        shares_gradients: Whether they pass `share_gradients=True`.
        step_s: The duration of a step at the site that trains longest.
        validation_s: The duration of a validation there.
        stop_at: The fraction of their epochs after which all scripts are interrupted.
        slowness: The relative durations of the sites' steps, repeated as needed.
        story: Starts the scripts, and causes the faults.
        spare_members: `min_members` is the number of sites minus this.
        patience_s: For `join`.
        config: Settings that differ from the defaults.
        patches: Values that replace constants of the product, by dotted name, for ablations. They
            don't reach the process of a real node.
        has_culprit: Whether the last site makes a mistake. Its file and its data then don't count.
        change: If the story changes the last site's data, this function does the same. Files are
            then also scored on changed test data.
        fedavg_rounds: See `baselines.measure`. With "same bytes", a member uploads as many bytes
            in float16 as it has with p2pnode.
        seeds: Those of a release.
        minutes: About how long a seed takes, with its baselines.
    """

    title: str
    script: str = "final_model"
    recipe: Recipe
    sites: Callable[[int], Sites]
    batches: Batches = Batches.OWN
    shares_gradients: bool = False
    step_s: float = 0.05
    validation_s: float = 0.0
    stop_at: float = 1.0
    slowness: Sequence[float] = UNEQUAL_MACHINES
    links: Links = Links()
    story: Story = calm
    spare_members: int = 0
    patience_s: float | None = None
    config: Mapping[str, object] = field(default_factory=dict)
    patches: Mapping[str, object] = field(default_factory=dict)
    has_culprit: bool = False
    change: Callable[[Pairs], Pairs] | None = None
    fedavg_rounds: int | Literal["same bytes"] = 0
    seeds: Sequence[int] = (1, 2, 3)
    minutes: float = 0.7

    @property
    def needs_processes(self) -> bool:
        return self.script in FRAMEWORK_SCRIPTS

    @property
    def validates(self) -> bool:
        """True if the script saves its best epoch."""
        return self.script in ("best_epoch", *FRAMEWORK_SCRIPTS)

    @property
    def honest(self) -> slice:
        """Selects the sites that count."""
        return slice(-1 if self.has_culprit else None)
