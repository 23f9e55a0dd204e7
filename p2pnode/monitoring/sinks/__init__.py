"""Metric sinks, which export a node's measurements to Prometheus and experiment trackers."""
