"""A run's *dated models*: a few earlier shared models, to which an operator can go back.

They are thinned out so that the gaps between them grow with their age. Of many models in quick
succession, as a hostile member can cause, the first therefore stays. Reading needs no lock.
"""

import logging
from collections.abc import Sequence
from dataclasses import dataclass
from enum import StrEnum
from itertools import pairwise
from pathlib import Path

from p2pnode.paths import exists, list_directory
from p2pnode.storage import durable
from p2pnode.storage.exports import SAVED_AT_KEY
from p2pnode.storage.safetensors import SEAL, check_seal, read_header

log = logging.getLogger(__name__)

DIRECTORY = "models"
MODELS_MAX = 8
HORIZON_S = 7 * 86_400  # Only one model that is older than this is worth keeping.
_PATTERN = "[0-9]*.safetensors"


class Occasion(StrEnum):
    """Why a model was saved. Each value is an explanation for the user."""

    PERIODIC = "periodic"
    ADOPTION = "before adopting a peer's model"
    LOSS = "before the shared model lost earlier work"
    DEPARTURE = "before going on without a member"


@dataclass(frozen=True, slots=True, kw_only=True)
class DatedModel:
    """One file, as `p2pnode export` writes it.

    Attributes:
        number: Grows with each model of a run.
        saved_at: Unix seconds.
        size: In bytes.
        test_loss: Its loss on local test data, or an empty string if it was not evaluated.
    """

    number: int
    path: Path
    saved_at: float
    occasion: Occasion
    size: int
    test_loss: str


def list_models(run_directory: Path) -> list[DatedModel]:
    """Return a run's dated models, oldest first. Only their headers are read."""
    models = []
    for path in list_directory(run_directory / DIRECTORY, _PATTERN):
        try:
            models.append(_read(path))
        except (OSError, ValueError, KeyError) as error:
            log.warning("skipping the dated model %s: %s", path, error)
    return sorted(models, key=lambda model: model.number)


def _read(path: Path) -> DatedModel:
    metadata = read_header(path).metadata
    if metadata.get("occasion") not in Occasion.__members__:
        check_seal(path)  # It tells damage from a newer version.
    return DatedModel(
        number=int(path.stem),
        path=path,
        saved_at=float(metadata[SAVED_AT_KEY]),
        occasion=Occasion[metadata["occasion"]],
        size=path.stat().st_size,
        test_loss=metadata["test_loss"],
    )


def metadata_for(occasion: Occasion, *, saved_at: float, test_loss: str) -> dict[str, str]:
    """Return the metadata that a dated model's file must have."""
    return {"occasion": occasion.name, SAVED_AT_KEY: repr(saved_at), "test_loss": test_loss, **SEAL}


def model_path(run_directory: Path, number: int) -> Path:
    return run_directory / DIRECTORY / f"{number}.safetensors"


def next_path(run_directory: Path) -> Path:
    """Return the path of a run's next dated model. Raises `OSError`."""
    directory = run_directory / DIRECTORY
    if not exists(directory):
        durable.create_directory(directory)
    names = (path.stem for path in list_directory(directory, _PATTERN))  # Damaged ones too.
    return model_path(run_directory, 1 + max(map(int, filter(str.isdecimal, names)), default=0))


def thin_out(models: Sequence[DatedModel], bytes_max: int) -> list[DatedModel]:
    """Return the models to remove. The latest `LOSS` stays, beside `bytes_max`.

    The latest `DEPARTURE` is the last of the others to go.
    """
    kept = list(models)
    pinned = [model for model in models if model.occasion is Occasion.LOSS][-1:]
    favored = [model for model in models if model.occasion is Occasion.DEPARTURE][-1:]
    bytes_max += sum(model.size for model in pinned)
    while len(kept) > MODELS_MAX or sum(model.size for model in kept) > bytes_max:
        candidates = [model for model in _least_useful_first(kept) if model not in pinned]
        kept.remove(min(candidates, key=lambda model: model in favored))
    return [model for model in models if model not in kept]


def _least_useful_first(models: Sequence[DatedModel]) -> list[DatedModel]:
    """A model is the more useful, the further one would have to go back without it."""
    now = models[-1].saved_at
    usefulness = dict.fromkeys(models, 1.0)
    for earlier, later in pairwise(models[:-1]):
        usefulness[later] = (later.saved_at - earlier.saved_at) / max(1.0, now - earlier.saved_at)
        if now - later.saved_at > HORIZON_S:
            usefulness[earlier] = 0.0
    return sorted(models, key=usefulness.__getitem__)
