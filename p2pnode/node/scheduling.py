"""Timing rules shared by training jobs, evaluations and checkpoints."""

from __future__ import annotations

import time

from p2pnode.config.config import Config

# Backoff after a disk failure, or after the trainer has given up restarting its process.
RETRY_S_MIN = 2.0
RETRY_S_MAX = 60.0

SAVE_TIME_SHARE_MAX = 0.1  # For checkpoints, and again for the best model. Not tuned.
DISK_BYTES_PER_S = 50e6  # A slow disk, assumed until a write has been timed. Not tuned.
# Average write rate for checkpoints, and again for the best model. This is 0.36 GB per hour each,
# which a laptop's disk tolerates for years.
WEAR_BYTES_PER_S = 100e3
EDGE_WEAR_FACTOR = 2  # The flash memory of a small board wears out sooner.
# A power cut loses a minute of training, or up to an hour with a large model.
CHECKPOINT_S_MIN = 60.0
CHECKPOINT_S_MAX = 3600.0


def next_due_time(
    started: float, *, interval_s: float, time_share: float, duration_s: float | None = None
) -> float:
    """Return the monotonic time at which periodic work that has just ended is due again.

    Args:
        started: The monotonic time at which the work started.
        interval_s: Minimum time from one start to the next.
        time_share: Largest fraction of the time that the work may take.
        duration_s: Duration of the work itself, excluding a restart of the training process.
            Defaults to the time since `started`.
    """
    if duration_s is None:
        duration_s = time.monotonic() - started
    return started + max(interval_s, duration_s / time_share)


def wear_interval_s(config: Config, size: int) -> float:
    """Return how long to wait after writing `size` bytes, to limit disk wear."""
    factor = EDGE_WEAR_FACTOR if config.limits == "edge" else 1
    return min(CHECKPOINT_S_MAX, size / WEAR_BYTES_PER_S * factor)


def checkpoint_interval_s(config: Config, size: int) -> float:
    """Return the time until the next checkpoint, given that the last one had `size` bytes."""
    return config.checkpoint_every_s or max(CHECKPOINT_S_MIN, wear_interval_s(config, size))
