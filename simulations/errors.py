"""Failures of a running simulation. An invalid scenario raises `ConfigError` instead."""

from __future__ import annotations

from p2pnode.errors import P2PNodeError


class ProcessLost(P2PNodeError):
    """A cluster process that held some of a simulation's models is gone."""


class ClusterRunFailed(P2PNodeError):
    """A run raised an unexpected exception on a cluster, usually for lack of p2pnode there."""
