"""Metric sinks by name. A sink is imported on first use, because it may need an extra package."""

from collections.abc import Mapping

from p2pnode.errors import ConfigError, ErrorCode
from p2pnode.monitoring.sinks.base import MetricSink
from p2pnode.protocols import registry
from p2pnode.status.measurements import NodeInfo

# Maps each name that the `metrics` setting accepts to `module:class`.
SINKS: Mapping[str, str] = {
    "prometheus": "p2pnode.monitoring.sinks.prometheus:Prometheus",
    "tensorboard": "p2pnode.monitoring.sinks.tensorboard:TensorBoard",
    "wandb": "p2pnode.monitoring.sinks.wandb:WeightsAndBiases",
    "mlflow": "p2pnode.monitoring.sinks.mlflow:Mlflow",
    "trackio": "p2pnode.monitoring.sinks.trackio:Trackio",
}


def check_sink_name(name: str) -> None:
    """Raise `ConfigError` if there is no such sink. This imports nothing."""
    try:
        registry.check_name("metric sink", SINKS, name)
    except ValueError as error:
        raise ConfigError(
            f"metrics: {error}", code=ErrorCode.UNKNOWN_NAME, subject="metrics"
        ) from None


def open_sink(name: str, node: NodeInfo, target: str) -> MetricSink:
    """Import and open a sink.

    Raises:
        ConfigError: The sink's package is missing, or `target` is invalid.
    """
    try:
        sink_class: type[MetricSink] = registry.find("metric sink", SINKS, name)
    except ModuleNotFoundError as error:
        package = (error.name or name).partition(".")[0]
        raise ConfigError(
            f"metrics: '{name}' needs the package {package}",
            f"run pip install {package}",
            f"leave '{name}' out",
            code=ErrorCode.MISSING_PACKAGE,
            subject="metrics",
        ) from None
    return sink_class(node, target)
