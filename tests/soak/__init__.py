"""Soak tests: real daemons are killed, stopped, paused, partitioned and run out of disk space.

By default, each fault occurs a few times. These environment variables select the long form:

- `SOAK_TRIALS`: the number of kills, stops or full disks in each test. Setting it also enlarges the
  swarm, applies the faults in `sparse` mode too, and enables the tests that take minutes.
- `SOAK_MINUTES`: the duration of link faults and of the search for leaks (5).
- `SOAK_SEED`: the seed of the faults and their times (0).

`--basetemp DIRECTORY` keeps the data directories and logs there.
"""

import os

IS_LONG_FORM = "SOAK_TRIALS" in os.environ
TRIALS = int(os.environ.get("SOAK_TRIALS", "4"))
DURATION_S = 60 * float(os.environ.get("SOAK_MINUTES", "5")) if IS_LONG_FORM else 5.0
SEED = int(os.environ.get("SOAK_SEED", "0"))
TIMEOUT_S = 600 + 60 * TRIALS + DURATION_S
