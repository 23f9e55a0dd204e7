"""The settings of differentially private training, for a config, a `Task` and a training loop.

This module imports neither torch nor Opacus, because the node's process imports it.
"""

from dataclasses import dataclass, fields

from p2pnode.errors import ConfigError, ErrorCode, invalid_value, with_hints

EPSILON_MAX = 1000.0  # Guarantees nothing. An Opacus loop without a limit gets this value.
RANGES = {
    "epsilon": (0.1, EPSILON_MAX),
    "steps": (1, 10**8),
    "delta": (1e-12, 0.01),
    "clip": (1e-6, 1e6),
    "batch_size": (0, 10**8),
    "lr_factor": (0.0, 1e3),
}
# With fewer, updates reveal much about single records (docs/how-to/privacy.md).
SAMPLES_MIN = 32
EXAMPLE = "{epsilon = 8, steps = 1000}"


@dataclass(frozen=True, slots=True)
class Private:
    """A node's privacy budget for DP-SGD (Abadi et al. 2016, arXiv 1607.00133).

    The budget applies to each training sample, over all runs of the node. A custom training loop
    uses only `epsilon`, `delta` and `is_remaining`, and passes the rest to Opacus itself.

    Attributes:
        epsilon: The privacy loss to stay within. Lower is more private.
        steps: Number of optimizer steps that the budget lasts for. More steps get more noise.
        delta: The probability with which the bound on epsilon may fail.
        clip: Largest L2 norm of one sample's gradient.
        batch_size: Expected number of samples in a step, or 0 for the task's batch size.
        lr_factor: Scales the task's learning rates. 0 lowers them as far as the noise requires.
        is_remaining: States that `epsilon` is only what remains after the steps of a lost machine.
            A script needs this to resume from its checkpoint without a record of those steps.

    Raises:
        ConfigError: A value has the wrong type or is out of range.

    Example:
        ```python
        p2pnode.Task(..., private=p2pnode.Private(epsilon=8, steps=1000))
        ```
    """

    epsilon: float
    steps: int = 1000
    delta: float = 1e-5
    clip: float = 1.0
    batch_size: int = 0
    lr_factor: float = 0.0
    is_remaining: bool = False

    def __post_init__(self) -> None:
        if not isinstance(self.is_remaining, bool):
            raise invalid_value("private.is_remaining", "expected true or false")
        for name, (low, high) in RANGES.items():
            value = getattr(self, name)
            kind = int if isinstance(low, int) else int | float
            if isinstance(value, bool) or not isinstance(value, kind) or not low <= value <= high:
                noun = "whole number" if kind is int else "number"
                raise ConfigError(
                    f"private.{name} is {value!r}",
                    f"give a {noun} from {low:g} to {high:g}",
                    code=ErrorCode.INVALID_VALUE,
                    subject=f"private.{name}",
                )


def parse_private(value: object) -> Private | None:
    """Convert a `Private` or a dictionary of its fields. None and `{}` mean no privacy.

    Raises:
        ConfigError: `value` is anything else, or has invalid fields.
    """
    if isinstance(value, Private):
        return value
    if value is None or value == {}:
        return None
    keys = [each.name for each in fields(Private)]
    if isinstance(value, dict) and (unknown := value.keys() - keys):
        raise ConfigError(
            f"private has no key '{min(map(str, unknown))}'; its keys are {', '.join(keys)}",
            code=ErrorCode.UNKNOWN_NAME,
            subject=f"private.{min(map(str, unknown))}",
        )
    if not isinstance(value, dict) or "epsilon" not in value:
        raise ConfigError(
            f"private is {value!r}",
            f"give a table with an epsilon, such as {EXAMPLE}",
            code=ErrorCode.INVALID_VALUE,
            subject="private",
        )
    return Private(**value)


def coarse(samples: int) -> int:
    """Round a number of samples to the nearest power of two, which counts as public."""
    return 1 << (max(1, samples * samples * 2).bit_length() - 1) // 2


def few_samples_warning(samples: int, *, is_private: bool) -> str:
    """Return the warning for a node with fewer samples than `SAMPLES_MIN`."""
    noun = "sample" if samples == 1 else "samples"
    line = f"this node has only {samples} {noun}"
    if is_private:
        return with_hints(f"{line}, so its updates are mostly noise", "add data")
    return with_hints(
        f"{line}, so members can rebuild them from its updates",
        "add data",
        "set private (not for `train`)",
    )
