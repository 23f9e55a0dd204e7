"""Real daemons under what really happens to them: killed, stopped, paused, cut off, without room,
for as long as one likes.

`python -m tests.soak [NAME …]` runs it; `tests/soak/test_soak.py` is the short form. Each name is a
file of its own here; what they share is a daemon that can be started again (`daemon.py`), a swarm
of them with one that takes notes (`simulations/swarm/swarm.py`, `observer.py`), what lies on a disk
(`simulations/environment/disk.py`), when files change (`watch.py`) and the counting (`counts.py`).
"""
