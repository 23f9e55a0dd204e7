"""Planned runs: members advance together, decide together, and end with one model.

Each member publishes one `progress` record. From all records, `pace` decides for whom a member
waits, and `mean` matches the members' collective calls. `mode` connects them to the core, and ends
the run.
"""
