"""Planned runs: members advance together, decide together, and end with one model.

Each member publishes one `progress` record. From all records, `pace` decides for whom a member
waits, and `mean` matches the members' calls, which `collective` carries out. `mode` connects them
to the core, and takes the member through the phases in `api.phases`.
"""
