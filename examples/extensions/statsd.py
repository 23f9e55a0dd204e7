"""Example of a metric sink: sends a node's measurements to StatsD as gauges.

1. Copy this file to `p2pnode/monitoring/sinks/statsd.py`.
2. Add it to `SINKS` in `p2pnode/monitoring/sinks/registry.py`:

    "statsd": "p2pnode.monitoring.sinks.statsd:StatsD",

3. Run its contract test:
   `python -m pytest tests/p2pnode/monitoring/sinks/test_contract.py -k statsd`
4. Use it: `p2pnode run --set metrics=statsd`

Each sink has a thread of its own. If a sink waits, fails or hangs, the node isn't slowed, and
`p2pnode status` reports it.
"""

from __future__ import annotations

import socket

from p2pnode.errors import ConfigError, ErrorCode
from p2pnode.monitoring.sinks.base import Measurements, NodeInfo


class StatsD:
    """Sends UDP packets to `target`, which is `HOST:PORT` and defaults to 127.0.0.1:8125."""

    def __init__(self, node: NodeInfo, target: str) -> None:
        host, _, port = (target or "127.0.0.1:8125").rpartition(":")
        if not host or not port.isdecimal():
            raise ConfigError(
                f"invalid StatsD address '{target}': expected statsd:HOST:PORT",
                code=ErrorCode.INVALID_VALUE,
                subject="metrics",
            )
        self._prefix = f"p2pnode.{node.name}"
        self._server = (host, int(port))
        self._socket = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)

    def record(self, measurements: Measurements) -> None:
        """See `MetricSink.record`."""
        for name, value in measurements.items():
            self._socket.sendto(f"{self._prefix}.{name}:{value}|g".encode(), self._server)

    def close(self) -> None:
        """See `MetricSink.close`."""
        self._socket.close()
