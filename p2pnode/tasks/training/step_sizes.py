"""Find the `ScalarsConfig` of a run.

Unless the task has one, the swarm's creator calibrates it. The header of the initial weights then
carries it to the other members, and to later starts. A guest never calibrates: with values from its
own data, it could not exchange entries with anyone.
"""

import json
import math
import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import fields
from functools import partial
from pathlib import Path

import numpy as np

from p2pnode.errors import ConfigError, ErrorCode
from p2pnode.learning.scalars import LossError
from p2pnode.notices import notify
from p2pnode.paths import exists
from p2pnode.protocols.spsa.calibration import NUM_BATCHES, PASSES_MAX, calibrate
from p2pnode.protocols.spsa.config import ScalarsConfig
from p2pnode.storage.directory import INITIAL_WEIGHTS_FILE, METADATA_FILE, NEW_RUN_HINT
from p2pnode.storage.metadata import read_entries
from p2pnode.tasks.samples import Samples
from p2pnode.tasks.task import Task
from p2pnode.tasks.training.batch_losses import TaskLosses

HEADER_KEY = "scalars"
PROGRESS_INTERVAL_S = 5.0


def find_config(
    task: Task,
    samples: Samples,
    directory: Path | None,
    beat: Callable[[], None],
    *,
    is_guest: bool,
) -> ScalarsConfig:
    """Return the config of the run in `directory`, which is None in an open swarm.

    Raises:
        ConfigError: The task contradicts the run, or there is no config and none can be calibrated.
    """
    if directory is None:
        if task.scalars is None:
            raise _unusable("an open swarm has no creator to calibrate a ScalarsConfig", "pass one")
        return task.scalars
    headers = [directory / name for name in (INITIAL_WEIGHTS_FILE, METADATA_FILE)]
    header = next(filter(exists, headers), None)
    if header is None:
        if is_guest and task.scalars is None:
            raise ConfigError(
                "no member has sent the run's step sizes, which the swarm's creator calibrates",
                "start again once a member of the run is online",
                code=ErrorCode.JOIN_TIMED_OUT,
            )
        return task.scalars or calibrate_task(task, samples, _with_progress(beat))
    config = _read_config(header) or task.scalars
    if config is None:
        raise _unusable("the run has no valid step sizes for scalars mode", NEW_RUN_HINT)
    if task.scalars not in (None, config):
        raise _unusable(f"the run uses {config}", "remove scalars from your task", NEW_RUN_HINT)
    return config


def _with_progress(beat: Callable[[], None]) -> Callable[[], None]:
    """Return a `beat` that also shows how far a long calibration is."""
    passes = 0
    shown_at = time.monotonic()

    def beat_and_show() -> None:
        nonlocal passes, shown_at
        beat()
        passes += 1
        if time.monotonic() >= shown_at + PROGRESS_INTERVAL_S:
            shown_at = time.monotonic()
            notify(f"calibrating the step sizes: {passes} of at most {PASSES_MAX} forward passes")

    return beat_and_show


def calibrate_task(
    task: Task, samples: Samples, beat: Callable[[], None] = lambda: None
) -> ScalarsConfig:
    """Calibrate on training data, or raise `ConfigError`."""
    batches = TaskLosses(task, samples, np.random.default_rng)

    def tolerant(loss: Callable[[], float]) -> float:
        beat()
        try:
            return loss()
        except LossError, ValueError, RuntimeError:  # Such as sampling from overflowed logits.
            return math.nan

    losses = []
    for position in range(NUM_BATCHES):
        with suppress(LossError):  # Training reports faulty samples.
            losses.append(partial(tolerant, batches.next_batch(position)))
    try:
        return calibrate(task.model, losses)
    except ValueError as error:
        raise _unusable(
            f"the step sizes can't be calibrated ({error})",
            "use a finer-grained reward or a larger batch_size",
            "pass scalars=ScalarsConfig(...)",
        ) from None


def config_entries(config: ScalarsConfig) -> dict[str, str]:
    """Return the entries with which a safetensors header holds `config`."""
    values = {spec.name: getattr(config, spec.name) for spec in fields(config) if spec.init}
    return {HEADER_KEY: json.dumps(values)}


def _read_config(path: Path) -> ScalarsConfig | None:
    """Return the config in an untrusted file, or None if it has no valid one."""
    with suppress(OSError, KeyError, TypeError, ValueError, OverflowError, RecursionError):
        return ScalarsConfig(**json.loads(read_entries(path)[HEADER_KEY]))
    return None


def _unusable(message: str, *hints: str) -> ConfigError:
    return ConfigError(message, *hints, code=ErrorCode.UNSUITABLE_MODE, subject="scalars")
