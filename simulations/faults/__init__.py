"""Fault injection: churn, nights, disasters, partitions, contacts and frame loss."""
