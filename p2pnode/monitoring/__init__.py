"""Observes nodes: status, alerts, history, metric sinks and the dashboard."""
