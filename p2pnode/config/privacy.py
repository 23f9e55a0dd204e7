"""Settings of differentially private training, the same in a config, a `Task` and a training loop.

Owns `Private` and its checks. Imports neither torch nor Opacus, since the node's process imports it
too.
"""

from __future__ import annotations

from dataclasses import dataclass

from p2pnode.errors import ConfigError

EPSILON_MAX = 1000.0  # promises nothing; a training loop with Opacus and without a budget has it
RANGES = {
    "epsilon": (0.1, EPSILON_MAX),
    "steps": (1, 10**8),
    "delta": (1e-12, 0.01),
    "clip": (1e-6, 1e6),
    "batch_size": (0, 10**8),
    "lr_factor": (0.0, 1e3),
}
SAMPLES_MIN = 32  # one picture of 16 can no longer be rebuilt (measured: docs/figures/privacy.md)
EXAMPLE = "{epsilon = 8, steps = 1000}"


@dataclass(frozen=True, slots=True)
class Private:
    """Privacy budget of a node: (`epsilon`, `delta`) for each training sample, over all starts.

    Raises ConfigError.

    `steps`: optimizer steps that the budget lasts for; more steps get more noise. `clip`: largest
    L2 norm of one sample's gradient. `batch_size`: about so many samples are in a step; 0: as in
    the task. `lr_factor`: scales the task's learning rates; 0: as far down as the noise needs. A
    training loop gives Opacus its own values for these four. Source: DP-SGD, Abadi et al. 2016,
    arXiv 1607.00133.
    """

    epsilon: float
    steps: int = 1000
    delta: float = 1e-5
    clip: float = 1.0
    batch_size: int = 0
    lr_factor: float = 0.0

    def __post_init__(self) -> None:
        for name, (low, high) in RANGES.items():
            value = getattr(self, name)
            kind = int if isinstance(low, int) else int | float
            if isinstance(value, bool) or not isinstance(value, kind) or not low <= value <= high:
                raise ConfigError(
                    f"private.{name} is {value!r}; give a {'whole ' * (kind is int)}number from "
                    f"{low:g} to {high:g}"
                )


def parse_private(given: object) -> Private | None:
    """Return the settings in a `Private` or a dictionary of its fields; None for None or an empty
    one.

    Raises ConfigError.
    """
    if given is None or given == {} or isinstance(given, Private):
        return given if isinstance(given, Private) else None
    if isinstance(given, dict) and (unknown := given.keys() - RANGES.keys()):
        raise ConfigError(
            f"private has no key '{min(map(str, unknown))}'; its keys are {', '.join(RANGES)}"
        )
    if not isinstance(given, dict) or "epsilon" not in given:
        raise ConfigError(f"private is {given!r}; give a table with an epsilon, such as {EXAMPLE}")
    return Private(**given)


def coarse(samples: int) -> int:
    """Return the nearest power of two: all that a private node's updates tell of its number of
    samples.
    """
    return 1 << (max(1, samples * samples * 2).bit_length() - 1) // 2


def few_samples_warning(samples: int, *, is_private: bool) -> str:
    """Return the warning for a node with fewer samples than `samples_min`."""
    risk = (
        "its updates are mostly noise; add data"
        if is_private
        else "members can rebuild them from its updates; add data or set private"
    )
    return (
        f"this node has only {samples} sample{'s' * (samples != 1)}, so {risk}, or lower "
        "samples_min"
    )
