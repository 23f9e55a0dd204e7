"""Fault injection: crashes, pauses, partitions, unreliable links, nights and churn."""
