"""When a member of a ledger mode trains and publishes, and when a planned run ends.

`rounds` decides when a round happens, and what it may publish. `sum_jobs` fits rounds between the
trainer's other jobs, and `mode` joins both to `replication`. `planned` keeps members together.
"""
