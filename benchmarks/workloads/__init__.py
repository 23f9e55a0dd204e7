"""Users' scripts, with their sites, links and faults. Start at `workload`, and then `launcher`."""
