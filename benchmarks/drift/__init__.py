"""Compares swarms whose members have different data with FedAvg and with pooled training."""
