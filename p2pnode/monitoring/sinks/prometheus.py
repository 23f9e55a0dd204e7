"""Serve a node's newest measurements to Prometheus at `/metrics`.

The server has no authentication, so it listens on loopback by default. Metric names follow
Prometheus' conventions, and docs/grafana.json depends on them. The global registry of
`prometheus_client` is not used: libp2p writes to it, and nodes in one process would share it.
"""

import logging
from collections.abc import Iterator, Mapping
from contextlib import ExitStack

from aiohttp import web
from prometheus_client import CollectorRegistry
from prometheus_client.aiohttp import make_aiohttp_handler
from prometheus_client.metrics_core import (
    CounterMetricFamily,
    GaugeMetricFamily,
    InfoMetricFamily,
    Metric,
)
from prometheus_client.registry import Collector

from p2pnode.config.multiaddr import is_loopback
from p2pnode.errors import ConfigError, ErrorCode
from p2pnode.monitoring.web import in_thread, names_this_machine, serving
from p2pnode.status.measurements import REPORTED_PREFIX, Measurements, NodeInfo

log = logging.getLogger(__name__)

ADDRESS = "127.0.0.1:9464"  # The port of OpenTelemetry's Prometheus exporters.
ACCEPT_MAX = 2048  # Length of the Accept headers. Parsing them costs CPU time.
# The Prometheus name and description of each measurement.
COUNTERS: Mapping[str, tuple[str, str]] = {
    "steps": ("steps", "Local optimizer steps."),
    "merges": ("merges", "Merges of other nodes' work into the model."),
    "merges_refused": ("merges_refused", "Merges that were rolled back."),
    "compactions": ("compactions", "Compactions of the ledger."),
    "adoptions": ("adoptions", "Peers' checkpoints that replaced the shared model."),
    "bytes_sent": ("sent_bytes", "Bytes sent to all peers."),
    "bytes_received": ("received_bytes", "Bytes received from all peers."),
    "errors": ("errors", "Internal errors; the log has their tracebacks."),
    "trainer_restarts": ("trainer_restarts", "Restarts of the training process."),
}
GAUGES: Mapping[str, tuple[str, str]] = {
    "age": ("model_age_steps", "Local steps of all nodes that the model has seen."),
    "ledger_entries": ("ledger_entries", "Entries of all nodes that the shared model is made of."),
    "participants": ("participants", "Members that have published updates recently."),
    "peers": ("peers", "Active peers."),
    "members_absent": ("members_absent", "Members that have recently left, or can't be reached."),
    "train_loss": ("train_loss", "Mean loss of the last local steps."),
    "test_loss": ("test_loss", "Loss on this node's test data."),
    "test_metric": ("test_metric", "The task's metric on this node's test data."),
    "alone_metric": ("alone_metric", "The task's metric for a copy that trains alone."),
    "test_accuracy": (
        "test_accuracy_ratio",
        "The task's metric where it is an accuracy, from 0 to 1.",
    ),
    "alone_accuracy": ("alone_accuracy_ratio", "Accuracy of a copy that trains alone."),
    "samples_per_second": ("samples_per_second", "Speed of local steps."),
    "uptime_s": ("uptime_seconds", "Seconds since the node started."),
}


def parse_address(target: str) -> tuple[str, int]:
    """Return the host and the port of a target, or raise `ConfigError`."""
    host, _, port = (target or ADDRESS).rpartition(":")
    if not host or not port.isdecimal() or int(port) > 65_535:
        raise ConfigError(
            f"metrics: invalid prometheus address '{target}': expected HOST:PORT, as in {ADDRESS}",
            code=ErrorCode.INVALID_VALUE,
            subject="metrics",
        )
    return host, int(port)


class Prometheus(Collector):
    """A `MetricSink` whose target is the `HOST:PORT` to listen on.

    It defaults to `ADDRESS`. Port 0 selects a free port, which is logged.
    """

    def __init__(self, node: NodeInfo, target: str) -> None:
        host, port = parse_address(target)
        self._labels = {"name": node.name, "peer_id": node.peer_id, "swarm": node.swarm}
        self._newest: Measurements = {}
        registry = CollectorRegistry()
        registry.register(self)
        self._host = host.strip("[]")
        self._handler = make_aiohttp_handler(registry)
        app = web.Application()
        app.router.add_get("/metrics", self._serve)
        self._server = ExitStack()
        try:
            server = serving(app, self._host, (port,), takes_bodies=False)
            served = self._server.enter_context(in_thread(server, "prometheus"))
        except OSError as error:
            raise OSError(
                f"can't listen on {host}:{port} ({error.strerror}); choose another address with "
                "prometheus:HOST:PORT"
            ) from None
        log.info("metrics for Prometheus: http://%s:%d/metrics", host, served)

    async def _serve(self, request: web.Request) -> web.StreamResponse:
        """Serve the metrics, unless the `Host` header suggests DNS rebinding."""
        if is_loopback(self._host) and not names_this_machine(
            request.headers.get("Host", ""), self._host
        ):
            raise web.HTTPForbidden(text=("unknown host name; use this machine's address"))
        if sum(map(len, request.headers.getall("Accept", ()))) > ACCEPT_MAX:
            raise web.HTTPRequestHeaderFieldsTooLarge(text="accept fewer formats")
        return await self._handler(request)

    def record(self, measurements: Measurements) -> None:
        """Serve these measurements from now on."""
        self._newest = measurements

    def collect(self) -> Iterator[Metric]:
        """Yield the newest measurements. The server's thread calls this for each request."""
        yield InfoMetricFamily("p2pnode_node", "The identity of this node.", self._labels)
        for key, value in self._newest.items():
            if key in COUNTERS:
                name, description = COUNTERS[key]
                yield CounterMetricFamily(f"p2pnode_{name}", description, value=value)
            elif key.startswith(REPORTED_PREFIX):
                yield GaugeMetricFamily(f"p2pnode_{key}", "From the training loop.", value=value)
            else:
                name, description = GAUGES[key]
                yield GaugeMetricFamily(f"p2pnode_{name}", description, value=value)

    def close(self) -> None:
        """Free the port."""
        self._server.close()
