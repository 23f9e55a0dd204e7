"""Timing rules shared by training jobs, evaluations and checkpoints."""

import time

from p2pnode.config.config import Config
from p2pnode.storage.durable import DISK_BYTES_PER_S

# Backoff after a disk failure, or after the trainer has given up restarting its process.
RETRY_S_MIN = 2.0
RETRY_S_MAX = 60.0

SAVE_TIME_SHARE_MAX = 0.1  # For checkpoints.
# The first checkpoint comes sooner than the limit on wear allows, but rounds wait for it.
FIRST_SAVE_TIME_SHARE = 0.03

# Limits on disk wear. With the ledger checkpoints that peers ask for (up to 0.4 GB per hour; see
# `adapt_limits`), they keep a model of 25 M parameters below 1 GB per hour, which a laptop's disk
# tolerates for years.
CHECKPOINT_BYTES_PER_S = 100e3  # 0.36 GB per hour, including the sum.
DATED_MODEL_BYTES_PER_S = 5e3  # 0.02 GB per hour.
DATED_MODEL_S_MIN = 300.0
BATCH_BYTES_PER_S = 4e3  # 0.014 GB per hour, which SQLite's log and pages about triple.
BATCH_BURST_BYTES = 1 << 20  # The first minute of a small model, whose rounds run back to back.
EXTRA_CHECKPOINT_BYTES = 256 << 20  # Per start, for fitted models. The last may exceed it.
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


def first_checkpoint_s(config: Config, model_size: int) -> float:
    """Return the time from the start until the first checkpoint, of a model and its sum."""
    interval_s = 2 * model_size / DISK_BYTES_PER_S / FIRST_SAVE_TIME_SHARE
    return config.checkpoint_every_s or min(CHECKPOINT_S_MAX, max(CHECKPOINT_S_MIN, interval_s))


def checkpoint_interval_s(config: Config, size: int) -> float:
    """Return the time until the next checkpoint, given that the last one had `size` bytes."""
    wear_factor = EDGE_WEAR_FACTOR if config.limits == "edge" else 1
    interval_s = min(CHECKPOINT_S_MAX, size / CHECKPOINT_BYTES_PER_S * wear_factor)
    return config.checkpoint_every_s or max(CHECKPOINT_S_MIN, interval_s)
