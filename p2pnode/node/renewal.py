"""Creating a swarm again in another data directory, from the best model that a node has kept.

Where sparse updates are exchanged, a model is the task's first model plus a sum. So the sum becomes
the difference between the kept model and the first one, and new members fetch it as any snapshot.
Where models are exchanged, the kept model is the creator's first checkpoint.

Owns the new directory until its node runs. Must never change the old one. Imports torch: only
`p2pnode renew` loads this module.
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
from p2pnode.errors import ConfigError
from p2pnode.network.access import key_file
from p2pnode.network.access.joining import join_or_create
from p2pnode.node.trainer_setup import trainer_settings
from p2pnode.protocols.sparse.model import UNIT, SparseModel
from p2pnode.protocols.wire.entries import CHAIN_BYTES, PrefixHash
from p2pnode.protocols.wire.identity import PeerId, log_id
from p2pnode.storage import checkpoints
from p2pnode.storage.best_model import export_best
from p2pnode.storage.checkpoints import Checkpoint
from p2pnode.storage.store import Store
from p2pnode.training.attached import CUSTOM_LOOP
from p2pnode.training.learners.models import ModelsLearner
from p2pnode.training.learners.sparse import SparseLearner
from p2pnode.training.messages import TrainerSettings
from p2pnode.training.model_files import load_state
from p2pnode.training.session import TrainingSession

FIRST_STEPS = 1000  # local updates that the model counts as: new members take it over (guess)


def recreate(old: Path, settings: Config) -> Config:
    """Found the swarm of the node in `old` again, in the data directory of `settings`.

    Return `settings` with the swarm's values.

    Raises ConfigError, and has created nothing then.
    """
    if settings.task == CUSTOM_LOOP:
        raise ConfigError(
            "this node belongs to a training loop; found a new swarm there: p2pnode.join with "
            "another data_dir"
        )
    with suppress(key_file.OldSwarm):
        if (ring := key_file.load(old)) is not None:
            kept = (
                ring.swarm_mode._asdict() if settings.mode in (AUTO, ring.swarm_mode.mode) else {}
            )
            settings = replace(settings, swarm=ring.swarm, **kept)
    with tempfile.TemporaryDirectory() as scratch, closing(Store(settings.data_dir)) as store:
        model = Path(scratch) / "model.safetensors"
        _export(old, model)
        try:
            mode = join_or_create(settings, store).swarm_mode.mode
            asked = replace(
                trainer_settings(settings, settings.task, store, may_choose=False), mode=mode
            )
            _begin_with(model, asked, store)
        except BaseException:
            (settings.data_dir / key_file.FILE).unlink(missing_ok=True)
            raise
    return settings


def _export(old: Path, model: Path) -> None:
    """Write the best model of a node, or its last one if none was tested.

    Raises ConfigError when there is none.
    """
    for export in (export_best, checkpoints.export):
        with suppress(FileNotFoundError):
            export(old, model)
            return
    raise ConfigError(
        f"no model was saved in {old} yet; found a swarm with `p2pnode run` in its place"
    )


def _begin_with(path: Path, settings: TrainerSettings, store: Store) -> None:
    """Make the model at `path` the first one of the swarm that the node of `store` has created.

    Raises ConfigError.
    """
    blobs = store.directory / "blobs"
    blobs.mkdir(exist_ok=True)
    session = TrainingSession(settings, blobs)
    learner = session.learner
    try:
        kept = load_file(path)
    except (OSError, SafetensorError) as error:
        raise ConfigError(
            f"the model in {path} can't be read ({error}); give the data directory of a node that "
            "has one"
        ) from None
    if isinstance(learner, SparseLearner):
        _begin_sum(learner.model, kept)
        mark = PrefixHash(log_id(PeerId(settings.author), 1), 1, bytes(CHAIN_BYTES))
        learner.model.counts = {mark.log: mark.count}
        made = learner.store.compact([mark], [])
        store.ledger.load(settings.swarm + learner.digest)
        store.ledger.trim((mark,), (made.digest, made.size))
    elif isinstance(learner, ModelsLearner):
        _check(kept, dict(session.data.task.model.state_dict()))
        load_state(session.data.task.model, kept)
        number, file = store.checkpoints.next()
        told = session.checkpoint(file, {})
        store.checkpoints.commit(
            Checkpoint(
                number, told.sha256, told.size, 0, FIRST_STEPS, 0, learner.digest.hex(), time.time()
            )
        )
    else:
        raise ConfigError(
            "a swarm that exchanges scalars begins with the task's own model; found one with "
            "`p2pnode run`"
        )


def _begin_sum(model: SparseModel, kept: dict[str, Tensor]) -> None:
    _check(kept, model.live)
    values = torch.cat([kept[name].reshape(-1) for name in model.live]).to(
        model.device, torch.float64
    )
    model.sums.load(((values - model.base) / UNIT).round().to(torch.int64))


def _check(kept: dict[str, Tensor], wanted: dict[str, Tensor]) -> None:
    other = next(
        (
            name
            for name, value in wanted.items()
            if name not in kept or kept[name].shape != value.shape
        ),
        None,
    )
    if other is not None:
        raise ConfigError(
            f"the kept model is of another task: it has no '{other}' of the same shape; give the "
            "task of that time"
        )
