"""Observes nodes: status, history, metric sinks, the dashboard and `p2pnode doctor`."""
