"""Observe nodes from outside: the control client, curves, metric sinks and the dashboard."""
