"""A swarm of x86-64, arm64 and a GPU, which is too slow for `.ci/run`."""
