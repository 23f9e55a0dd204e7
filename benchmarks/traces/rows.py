"""The traces on which each row depends."""

from collections.abc import Sequence
from fnmatch import fnmatchcase

from benchmarks import BenchmarkError

SCRIPTS = (
    "iid-adam",
    "skewed-adam",
    "disjoint-sgd",
    "batchnorm",
    "high-rate",
    "transformer",
    "refit",
)
WORKLOAD = (*SCRIPTS, "baselines-code")
FAULTS = ("restart", "absence")
MISTAKES = ("wrong-labels", "long-round")
DAEMONS = ("daemons", "autoencoder")
AGGREGATION = (*DAEMONS, "aggregation")
MODELS = ("models", "merging-code")
MODEST = ("modest", "merging-code")
IMAGES = "images-code"
SIMULATED_BASELINES = ("simulated-baselines", IMAGES)
TRAIN_COMMAND = (*SCRIPTS, "gradients", "recipes-code", "frameworks")

# The first pattern that matches a row's name applies.
DEPENDENCIES: dict[str, Sequence[str]] = {
    "epochs/lightning": (*WORKLOAD, "integrations-code", "frameworks"),
    "epochs/trainer": (*WORKLOAD, "integrations-code", "frameworks"),
    "epochs/restart": (*WORKLOAD, *FAULTS),
    "epochs/*": WORKLOAD,
    "short/*": WORKLOAD,
    "equal_steps/*-shared": ("gradients", "baselines-code"),
    "equal_steps/niid-*": ("gradients", "baselines-code"),
    "equal_steps/*": WORKLOAD,
    "harm/*": (*WORKLOAD, *MISTAKES, "open-ended"),
    "mistakes/*": (*WORKLOAD, *MISTAKES, "open-ended", "absence"),
    "studies/*": (*WORKLOAD, *FAULTS),
    "long_runs/*": (*WORKLOAD, "slow-link"),
    "waits/*": (*SCRIPTS, "slow-link"),
    "grid/*": (*WORKLOAD, *DAEMONS, "open-ended"),
    "real/*": (*SCRIPTS, "transport-code"),
    "seconds/*": (*SCRIPTS, "transport-code"),
    "rivals/*": (*SCRIPTS, "open-ended", "slow-link", "transport-code", "rivals-code"),
    "hospitals/*": TRAIN_COMMAND,
    "tables/*": TRAIN_COMMAND,
    "open_ended/*": DAEMONS,
    "claims/vanishing_variance": (*MODELS, *SIMULATED_BASELINES, "vanishing_variance.toml"),
    "claims/disaster": (*MODELS, "churn", *SIMULATED_BASELINES, "disaster.toml"),
    "claims/modest": (*MODEST, "churn", *SIMULATED_BASELINES, "modest.toml"),
    "claims/just_one_byte": ("scalars", IMAGES, "just_one_byte.toml"),
    "whole_models/models-*": (*MODELS, IMAGES),
    "whole_models/modest-*": (*MODEST, IMAGES),
    "whole_models/fedavg-*": SIMULATED_BASELINES,
    "attacks/sparse": (*DAEMONS, "attacks-code"),
    "attacks/scalars": ("scalars", "attacks-code"),
    "attacks/models": (*MODELS, "attacks-code"),
    "attacks/modest*": (*MODEST, "attacks-code"),
    "merge_rules/*": (*MODELS, "attacks-code"),
    "scalars/sparse": (*DAEMONS, "adapter", "frameworks"),
    "scalars/cnn*": ("scalars", "adapter", IMAGES),
    "scalars*": ("scalars", "adapter", "frameworks"),
    "methods/*": (*DAEMONS, *MODELS, *MODEST, *SIMULATED_BASELINES),
    "standard/fleet": (*AGGREGATION, *SIMULATED_BASELINES, "standard-scenarios"),
    "standard/*": (*DAEMONS, *SIMULATED_BASELINES, "standard-scenarios"),
    "scale/*-direct": (*DAEMONS, IMAGES),
    "scale/*-models": (*MODELS, IMAGES),
    "scale/*-modest": (*MODEST, IMAGES),
    "scale/*": (*AGGREGATION, "aggregation-faults", IMAGES),
}


def dependencies(row: str) -> list[str]:
    """Return the names of a row's traces. Raises `BenchmarkError` if it has none."""
    for pattern, names in DEPENDENCIES.items():
        if fnmatchcase(row, pattern):
            return sorted({*names, "libraries"})
    raise BenchmarkError(f"{row} depends on no trace", "add it to benchmarks/traces/rows.py")
