"""Soak tests: real daemons are killed, stopped, paused, partitioned and run out of disk space.

`python -m tests.soak [NAME …]` runs the long form, and `tests/soak/test_soak.py` is the short form.
Each scenario has its own file. They share a restartable daemon (`daemon.py`), a swarm with an
observer (`swarm.py`, `observer.py`), a reader of data directories (`disk.py`), a file watcher
(`watch.py`) and result counters (`counts.py`).
"""
