"""The settings that a trainer reads, and the function that declares a setting."""

from dataclasses import dataclass, field

from p2pnode.config.privacy import EXAMPLE, Private
from p2pnode.config.swarm_mode import AUTO
from p2pnode.protocols.encoding import ENCODINGS
from p2pnode.protocols.merging import RULES
from p2pnode.protocols.modes import LEARNING_MODES

CYCLE_S = 0.5
DEFAULT_MERGE = "Adaptive"
AVERAGE = "average"
OUTER_STEPS = (AUTO, AVERAGE)
MERGE_RULES = tuple(RULES)
MERGING_MODES = tuple(name for name, mode in LEARNING_MODES.items() if mode.exchanges_models)
NOT_FOR_LOOPS = " Not for training loops."


def setting[T](
    default: T,
    doc: str,
    *,
    low: float | None = None,
    high: float = 1e6,
    choices: tuple[str, ...] = (),
    empty: bool = True,
    shown: bool = True,
    in_loops: bool = True,
    modes: tuple[str, ...] = (),
) -> T:
    """Declare a config field.

    Args:
        default: The default value.
        doc: The description in the config file, in the reference and in `--help`.
        low: The minimum. If None, the value has no range.
        high: The maximum.
        choices: The allowed values, if they are limited.
        empty: Whether the value may be empty.
        shown: Whether the value appears in the `repr`.
        in_loops: Whether the setting has an effect in a training loop.
        modes: The learning modes in which it has an effect. Empty means all.
    """
    meta = {
        "doc": doc if in_loops else doc + NOT_FOR_LOOPS,
        "low": low,
        "high": high,
        "choices": choices,
        "empty": empty,
        "in_loops": in_loops,
        "modes": modes,
    }
    return field(default=default, repr=shown, metadata=meta)


@dataclass(frozen=True, slots=True, kw_only=True)
class LearningSettings:
    """The settings that `Config` validates and `TrainerSettings` carries to the trainer."""

    cycle_s: float = setting(
        CYCLE_S,
        "Minimum interval between rounds, in seconds. Higher values reduce traffic. At the "
        "default, sparse mode skips the wait while all members keep up and either the test loss "
        "is falling or a custom loop is training.",
        low=0,
        high=86_400,
    )
    merge: str = setting(
        DEFAULT_MERGE,
        f"Rule for merging whole models: {', '.join(MERGE_RULES)}, or your own, as in "
        "file.py:MyRule.",
        choices=MERGE_RULES,
        in_loops=False,
        modes=MERGING_MODES,
    )
    encoding: str = setting(
        AUTO,
        f"Wire encoding of models, which must match on all nodes: {', '.join(ENCODINGS)}. "
        "Compared with plain, int8 needs 1/4 of the bytes. Training "
        "precision is unaffected. auto: int8.",
        choices=(AUTO, *ENCODINGS),
        in_loops=False,
        modes=MERGING_MODES,
    )
    merge_tolerance: float = setting(
        1.5,
        "Limit on how much a merge may worsen the loss on local data. 1.5 allows the loss to rise "
        "by half of the untrained model's loss.",
        low=0,
        in_loops=False,
        modes=MERGING_MODES,
    )
    merge_momentum: float = setting(
        0.4,
        "Momentum between merges: training continues from the merged model plus this fraction of "
        "its change since the previous merge. It is reduced for rounds of more than 5 steps. 0 "
        "disables it.",
        low=0,
        high=0.95,
        in_loops=False,
        modes=("models",),
    )
    outer_step: str = setting(
        AUTO,
        "How updates move the shared model. average: plain averaging, with no outer momentum and "
        "no vote for drift correction. Set it on all members. auto: average if optimizers take "
        "turns with separate backward passes, as in a GAN, and otherwise adapt to the members' "
        "data.",
        choices=OUTER_STEPS,
        modes=("sparse",),
    )
    private: Private | None = setting(
        None,
        f"Differential privacy budget per sample, such as {EXAMPLE}. Optional keys: delta, clip, "
        "batch_size, lr_factor and is_remaining. Empty: the task's budget, if it has one.",
    )
    shard_index: int = setting(
        0, "Index of this node's shard of the data, from 0.", low=0, in_loops=False
    )
    shard_count: int = setting(
        1, "Number of shards that the data is split into.", low=1, in_loops=False
    )
    shard_seed: int = setting(
        0,
        "Seed of the split. Use the same on all nodes, so that shards don't overlap.",
        low=0,
        high=2**63 - 1,
        in_loops=False,
    )
    alpha: float = setting(
        0.0,
        "Dirichlet concentration of the label split for built-in tasks. 0.3 is strongly non-IID. "
        "0: an IID split.",
        low=0,
        in_loops=False,
    )
    device: str = setting(
        "auto",
        "Torch device of the training process, such as cpu, cuda, cuda:1, mps or xpu. auto: the "
        "accelerator if torch finds one, or else the CPU.",
        empty=False,
        in_loops=False,
    )
    threads: int = setting(
        0,
        "CPU threads of the training process. 0: $OMP_NUM_THREADS, or else half of the CPUs that "
        "the machine, container or job may use.",
        low=0,
        high=1024,
        in_loops=False,
    )
    evaluate_alone: bool = setting(
        False,
        "Also train and evaluate a copy without peers, as a baseline. Doubles the computation.",
        in_loops=False,
        modes=(*MERGING_MODES, "sparse"),
    )
