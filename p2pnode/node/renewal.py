"""Create a replacement swarm in a new data directory, starting from an old node's best model.

In `sparse` mode, a model is the task's initial weights plus a sum. The sum is set to the difference
between the best model and the initial weights, and new members fetch it as a ledger checkpoint. In
modes that exchange models, the best model becomes the creator's first checkpoint.

The old directory is never changed. This module imports torch, so only `p2pnode renew` loads it.
"""

from __future__ import annotations

import tempfile
import time
from contextlib import closing, suppress
from dataclasses import replace
from pathlib import Path

import torch
from safetensors import SafetensorError
from safetensors.torch import load_file
from torch import Tensor

from p2pnode.config.config import Config
from p2pnode.config.swarm_mode import AUTO
from p2pnode.errors import ConfigError, ErrorCode
from p2pnode.network.access import key_file
from p2pnode.network.access.joining import join_or_create
from p2pnode.node.trainer_setup import trainer_settings
from p2pnode.protocols.api.effects import SaveSum, TrimLedger
from p2pnode.protocols.sparse.model import UNIT, SparseModel
from p2pnode.protocols.wire.entries import CHAIN_BYTES, FORGOTTEN_LOGS, PrefixHash
from p2pnode.storage import checkpoints
from p2pnode.storage.best_model import export_best
from p2pnode.storage.checkpoints import Checkpoint
from p2pnode.storage.metadata import copy_metadata
from p2pnode.storage.store import Store
from p2pnode.training.attached import CUSTOM_LOOP
from p2pnode.training.learners.models import ModelsLearner
from p2pnode.training.learners.sparse import SparseLearner
from p2pnode.training.messages import TrainerSettings
from p2pnode.training.model_files import load_state
from p2pnode.training.session import TrainingSession

INITIAL_AGE = 1000  # The model's claimed age, so that new members adopt it. Not tuned.
# The work that a sum claims, because the history with more work wins a conflict. A new member would
# have to train alone for days to match it.
INITIAL_ROUNDS = 1_000_000


def recreate(old: Path, settings: Config) -> Config:
    """Create the swarm in `settings.data_dir`, and return `settings` with its name and mode.

    Raises:
        ConfigError: The swarm can't be renewed. No swarm has been created.
    """
    if settings.task == CUSTOM_LOOP:
        raise ConfigError(
            "this node belongs to a training loop; create a new swarm there: p2pnode.join with "
            "another data_dir",
            code=ErrorCode.CANNOT_RENEW,
        )
    with suppress(key_file.OutdatedKeyFile):
        if (ring := key_file.load(old)) is not None:
            saved = (
                ring.swarm_mode._asdict() if settings.mode in (AUTO, ring.swarm_mode.mode) else {}
            )
            settings = replace(settings, swarm=ring.swarm, **saved)
    with (
        closing(Store(settings.data_dir)) as store,
        tempfile.TemporaryDirectory(dir=settings.data_dir) as scratch,
    ):
        model = Path(scratch) / "model.safetensors"
        _export(old, model)
        try:
            mode = join_or_create(settings, store).swarm_mode.mode
            trainer = replace(
                trainer_settings(settings, settings.task, store, may_choose=False), mode=mode
            )
            copy_metadata(old, store.directory)
            _begin_with(model, trainer, store)
        except BaseException:
            (settings.data_dir / key_file.FILE).unlink(missing_ok=True)
            raise
    return settings


def _export(old: Path, model: Path) -> None:
    """Export a node's best model, or its last model if none was evaluated."""
    for export in (export_best, checkpoints.export):
        with suppress(FileNotFoundError):
            export(old, model)
            return
    raise ConfigError(
        f"no model was saved in {old} yet; create a swarm with `p2pnode run` in its place",
        code=ErrorCode.CANNOT_RENEW,
    )


def _begin_with(path: Path, settings: TrainerSettings, store: Store) -> None:
    """Make the model at `path` the starting point of the new swarm in `store`."""
    blobs = store.directory / "blobs"
    blobs.mkdir(exist_ok=True)
    session = TrainingSession(settings, blobs)
    learner = session.learner
    try:
        saved = load_file(path)
    except (OSError, SafetensorError) as error:
        raise ConfigError(
            f"the model in {path} can't be read ({error}); give the data directory of a node that "
            "has one",
            code=ErrorCode.UNREADABLE_CHECKPOINT,
        ) from None
    if isinstance(learner, SparseLearner):
        _initialize_sum(learner.model, saved)
        count = INITIAL_ROUNDS * learner.model.code.slices
        vector = (PrefixHash(FORGOTTEN_LOGS, count, bytes(CHAIN_BYTES)),)
        sum_file = learner.answer(SaveSum(vector))
        store.ledger.load(settings.swarm + learner.digest)
        store.ledger.trim(TrimLedger(vector), (sum_file.digest, sum_file.size))
    elif isinstance(learner, ModelsLearner):
        _check_shapes(saved, dict(session.data.task.model.state_dict()))
        load_state(session.data.task.model, saved)
        number, file = store.checkpoints.next()
        written = session.checkpoint(file, {})
        store.checkpoints.commit(
            Checkpoint(
                number=number,
                sha256=written.sha256,
                size=written.size,
                sequence=0,
                age=INITIAL_AGE,
                steps=0,
                schema=learner.digest.hex(),
                created=time.time(),
            )
        )
    else:
        raise ConfigError(
            "a swarm that exchanges scalars begins with the task's own model; create one with "
            "`p2pnode run`",
            code=ErrorCode.CANNOT_RENEW,
        )


def _initialize_sum(model: SparseModel, saved: dict[str, Tensor]) -> None:
    _check_shapes(saved, model.live)
    values = torch.cat([saved[name].reshape(-1) for name in model.live]).double()
    model.sums.load(((values - model.base.cpu()) / UNIT).round().to(torch.int64))


def _check_shapes(saved: dict[str, Tensor], expected: dict[str, Tensor]) -> None:
    mismatch = next(
        (
            name
            for name, value in expected.items()
            if name not in saved or saved[name].shape != value.shape
        ),
        None,
    )
    if mismatch is not None:
        raise ConfigError(
            f"the kept model is of another task: it has no '{mismatch}' of the same shape; give "
            "the task of that time",
            code=ErrorCode.CHECKPOINT_MISMATCH,
        )
