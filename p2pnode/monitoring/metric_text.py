"""Format the metrics that a training loop reports. Their units are unknown, so none is added."""

from collections.abc import Mapping


def describe_metrics(metrics: Mapping[str, float | None]) -> str:
    """Return text such as "loss 0.25, dice 0.8125". None stands for a value that is not finite."""
    return ", ".join(
        f"{name} {'not finite' if value is None else format(value, '.5g')}"
        for name, value in metrics.items()
    )
