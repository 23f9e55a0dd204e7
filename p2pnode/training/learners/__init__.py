"""One learner for each mode. The daemon, training loops and the simulator all run these."""
