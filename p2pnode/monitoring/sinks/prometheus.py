"""Serves a node's newest measurements to Prometheus, at `/metrics`.

Owns an HTTP server in a thread, and the names of measurements. The server is on loopback unless the
config says otherwise, since it answers everybody who reaches it. The names follow Prometheus'
conventions (base units, `_total` behind what only grows), and `docs/grafana.json` asks for them.
Must never use `prometheus_client`'s global registry, which libp2p writes to and which several nodes
of one process would share.
"""

from __future__ import annotations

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
from p2pnode.errors import ConfigError
from p2pnode.monitoring.sinks.recorder import Measurements, NodeInfo
from p2pnode.monitoring.web import in_thread, names_this_machine, serving

log = logging.getLogger(__name__)

ADDRESS = "127.0.0.1:9464"  # the port that OpenTelemetry's exporters for Prometheus have
ACCEPT_MAX = 2048  # characters of the formats that a request accepts; each is parsed
# Measurements that only grow while the node runs: Prometheus' name and description.
COUNTERS: Mapping[str, tuple[str, str]] = {
    "steps": ("steps", "Local steps that this node did."),
    "merges": ("merges", "Times that what others had learned came into the model."),
    "merges_refused": ("merges_refused", "Merges that were undone."),
    "bytes_sent": ("sent_bytes", "Sent to all peers."),
    "bytes_received": ("received_bytes", "Received from all peers."),
    "errors": ("errors", "Mistakes of the program itself; the log has them."),
    "trainer_restarts": (
        "trainer_restarts",
        "Times that the training process had to be started again.",
    ),
}
GAUGES: Mapping[str, tuple[str, str]] = {
    "age": ("model_age_steps", "Local steps of all nodes that the model has seen."),
    "ledger_entries": ("ledger_entries", "Updates of all nodes that the shared model is made of."),
    "peers": ("peers", "Active peers."),
    "train_loss": ("train_loss", "Mean loss of the last local steps."),
    "test_loss": ("test_loss", "Loss on this node's test data."),
    "test_metric": ("test_metric", "The task's metric on this node's test data."),
    "alone_metric": ("alone_metric", "The same of a copy that learns without exchange."),
    "test_accuracy": (
        "test_accuracy_ratio",
        "The task's metric where it is an accuracy, from 0 to 1.",
    ),
    "alone_accuracy": ("alone_accuracy_ratio", "The same of a copy that learns without exchange."),
    "samples_per_second": ("samples_per_second", "Speed of local steps."),
    "uptime_s": ("uptime_seconds", "Since the node started."),
}


class Prometheus(Collector):
    """Sink for Prometheus.

    `target`: `HOST:PORT` to listen on, in place of `ADDRESS`; port 0 is any free port, see the log.
    """

    def __init__(self, node: NodeInfo, target: str) -> None:
        host, _, port = (target or ADDRESS).rpartition(":")
        if not host or not port.isdecimal() or int(port) > 65_535:
            raise ConfigError(
                f"metrics: '{target}' is no address for prometheus; write prometheus:HOST:PORT, "
                f"as in {ADDRESS}"
            )
        self._who = {"name": node.name, "peer_id": node.peer_id, "swarm": node.swarm}
        self._newest: Measurements = {}
        registry = CollectorRegistry()
        registry.register(self)
        self._host = host.strip("[]")
        self._answer = make_aiohttp_handler(registry)
        app = web.Application()
        app.router.add_get("/metrics", self._serve)
        self._server = ExitStack()
        try:
            server = serving(app, self._host, (int(port),), takes_bodies=False)
            served = self._server.enter_context(in_thread(server, "prometheus"))
        except OSError as error:
            raise OSError(
                f"{host}:{port} can't be had ({error.strerror}); write prometheus:HOST:PORT for "
                "another"
            ) from None
        log.info("metrics for Prometheus: http://%s:%d/metrics", host, served)

    async def _serve(self, request: web.Request) -> web.StreamResponse:
        """Answer a request, unless its `Host` is a foreign name that points to this machine (DNS
        rebinding).
        """
        if is_loopback(self._host) and not names_this_machine(
            request.headers.get("Host", ""), self._host
        ):
            raise web.HTTPForbidden(
                text=(
                    "these metrics aren't known by that name; ask for them by the machine's address"
                )
            )
        if sum(map(len, request.headers.getall("Accept", ()))) > ACCEPT_MAX:
            raise web.HTTPRequestHeaderFieldsTooLarge(text="accept fewer formats")
        return await self._answer(request)

    def record(self, measurements: Measurements) -> None:
        """Serve these measurements from now on."""
        self._newest = measurements

    def collect(self) -> Iterator[Metric]:
        """Yield the newest measurements.

        `prometheus_client` calls this for each request, in the server's thread.
        """
        yield InfoMetricFamily("p2pnode_node", "Whose measurements these are.", self._who)
        for key, value in self._newest.items():
            family, names = (
                (CounterMetricFamily, COUNTERS) if key in COUNTERS else (GaugeMetricFamily, GAUGES)
            )
            name, about = names[key]
            yield family(f"p2pnode_{name}", about, value=value)

    def close(self) -> None:
        """Free the port."""
        self._server.close()
