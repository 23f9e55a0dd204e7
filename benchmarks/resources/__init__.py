"""Memory, CPU time, disk writes and throughput."""
