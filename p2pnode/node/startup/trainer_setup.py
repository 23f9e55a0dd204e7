"""Start and validate a node's trainer."""

import logging
from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack
from dataclasses import fields
from hashlib import sha256
from pathlib import Path

from p2pnode.config.config import CUSTOM_LOOP, Config, modes_using
from p2pnode.config.learning import LearningSettings
from p2pnode.config.privacy import SAMPLES_MIN, few_samples_warning
from p2pnode.config.swarm_mode import AUTO
from p2pnode.config.units import format_size
from p2pnode.cpus import default_threads
from p2pnode.errors import ConfigError, ErrorCode
from p2pnode.ipc.errors import TrainerError, last_line
from p2pnode.ipc.messages import Ready, TrainerSettings
from p2pnode.node.persistence.start_number import START_NOTE
from p2pnode.node.trainers.client import TrainerClient
from p2pnode.node.trainers.supervisor import TrainerSupervisor
from p2pnode.protocols.api.settings import swarm_digest
from p2pnode.protocols.wire.identity import Identity
from p2pnode.protocols.wire.limits import LAPTOP
from p2pnode.storage.store import Store
from p2pnode.user_code.loading import locate
from p2pnode.user_code.task_names import split_task_spec

log = logging.getLogger(__name__)


def default_trainer_factory(
    config: Config, task: str
) -> Callable[[TrainerSettings, Path], TrainerClient]:
    """Return the trainer factory. A misspelled task fails here, before a swarm is created."""
    if task == CUSTOM_LOOP:
        raise ConfigError(
            "only p2pnode.join() can start the node of a training loop",
            "to keep a member online, call join() without steps, as in examples/loops/always_on.py",
            code=ErrorCode.INVALID_VALUE,
            subject="task",
        )
    split_task_spec(task)
    locate("merge", config.merge)
    locate("mode", config.mode)
    return TrainerSupervisor


async def start_trainer(
    create: Callable[[], TrainerClient],
    sync_weights: Callable[[], Awaitable[bool]],
    stack: AsyncExitStack,
) -> tuple[TrainerClient, Ready]:
    """Start a trainer from the run's initial weights.

    A task writes its own when it starts. It is restarted if `sync_weights` has replaced them.

    Returns:
        The trainer and its startup report.
    """
    trainer = create()
    stack.push_async_callback(trainer.stop)
    ready = await trainer.start()
    if await sync_weights():
        await trainer.stop()
        trainer = create()
        stack.push_async_callback(trainer.stop)
        ready = await trainer.start()
    return trainer, ready


def trainer_start_error(error: TrainerError) -> ConfigError:
    log.error("%s", error)
    return ConfigError(
        f"the training process failed to start ({last_line(error)}); the log has its traceback",
        code=ErrorCode.TRAINER_UNAVAILABLE,
    )


def check_trainer(config: Config, ready: Ready, *, is_loop: bool) -> None:
    """Check the trainer's startup report against the config, and warn about likely problems.

    Raises:
        ConfigError: The model exceeds the limits, or the mode doesn't support the task's buffer.
    """
    if ready.buffer is not None and config.base_mode not in ("sparse", "models"):
        raise ConfigError(
            f"mode {config.mode} doesn't support a SampleBuffer",
            "use sparse or models",
            code=ErrorCode.UNSUITABLE_MODE,
            subject="mode",
        )
    # For a training loop, `join` prints this warning.
    if not is_loop and ready.buffer is None and ready.samples < SAMPLES_MIN:
        log.warning("%s", few_samples_warning(ready.samples, is_private=ready.is_private))
    if (size := ready.size_max) > config.bounds.model_bytes_max:
        advice = "train fewer parameters, for example with LoRA"
        if size <= LAPTOP.model_bytes_max:
            advice = f"set limits to laptop, or {advice}"
        raise ConfigError(
            f"the shared parameters take {format_size(size)}, and limits '{config.limits}' allow "
            f"{format_size(config.bounds.model_bytes_max)}",
            advice,
            code=ErrorCode.MODEL_EXCEEDS_LIMITS,
            subject="limits",
        )
    if ready.step_sizes:
        log.info("the run uses %s", ready.step_sizes)
    if config.mode_spec.exchanges_models:
        log.info("mode %s, with the merge rule %s", config.mode, config.merge)
        _warn_if_slow(config, size)


def _warn_if_slow(config: Config, size: int) -> None:
    """Warn if a model of `size` bytes would arrive stale, or not at all, at the rate limits."""
    for name, rate in (
        ("max_upload", config.rates.upload),
        ("max_download", config.rates.download),
    ):
        if rate and size / rate > config.bounds.offer_age_s_max / 2:
            log.warning(
                "a model transfer takes %.0f minutes at %s %s per second; few will complete, and "
                "a transfer times out after %.0f minutes",
                size / rate / 60,
                name,
                format_size(rate),
                config.bounds.fetch_s_max / 60,
            )


def init_seed(swarm: str) -> int:
    """Return the seed of the initial weights, which is the same for all members of `swarm`."""
    return int.from_bytes(sha256(b"p2pnode init" + swarm.encode()).digest()[:8], "big")


def trainer_settings(
    config: Config, task: str, store: Store, *, may_choose: bool
) -> TrainerSettings:
    """Return the training process's settings. With `may_choose`, the task decides the mode."""
    learning = {spec.name: getattr(config, spec.name) for spec in fields(LearningSettings)}
    learning["threads"] = config.threads or default_threads()
    if not may_choose and config.base_mode not in modes_using("merge_momentum"):
        learning["merge_momentum"] = 0.0
    return TrainerSettings(
        task=task,
        init_seed=init_seed(config.swarm),
        resume=store.checkpoints.newest_path,
        mode=AUTO if may_choose else config.mode_spec.trains,
        swarm=swarm_digest(config.swarm),
        author=Identity(store.seed).peer,
        is_invited=not config.open,
        bootstrap=config.bootstrap_peers,
        has_run=store.note(START_NOTE) is not None,
        **learning,
    )
