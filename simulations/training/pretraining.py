"""Pretrain the model from which all nodes of a fine-tuning scenario start.

The result is stored in the user's cache directory, under a digest of all its inputs.
"""

import logging
import os
import tempfile
from hashlib import sha256
from itertools import islice
from pathlib import Path

import numpy as np
import torch
from safetensors import SafetensorError
from safetensors.torch import load, save
from torch import Tensor, nn

from p2pnode.learning.files.model_files import load_state
from p2pnode.protocols.encoding import tensors
from p2pnode.protocols.encoding.plain import Plain
from p2pnode.simulations.training.data import CPU
from p2pnode.tasks.samples import Samples, Shuffled
from p2pnode.tasks.task import Task

LEARNING_RATE = 0.05
MOMENTUM = 0.9
BATCH_SIZE = 64
HASHED_SAMPLES = 1000  # Enough to tell any two data sets apart.
FORMAT = b"p2pnode pretrained 1"

log = logging.getLogger(__name__)


def pretrain(task: Task, model: nn.Module, steps: int, seed: int) -> None:
    """Train `model` on the task's data with SGD, or load the cached result."""
    samples = Samples(task.train_data, CPU)
    schema = tensors.schema_of(model)
    recipe = (
        f"{steps} {LEARNING_RATE!r} {BATCH_SIZE} {seed} {MOMENTUM} {torch.__version__} "
        f"{len(samples)} "
    )
    hasher = sha256(FORMAT + schema.digest + recipe.encode())
    for piece in Plain().encode(schema, tensors.state_of(model)):
        hasher.update(piece)
    for part in samples.take(range(min(HASHED_SAMPLES, len(samples))))[:2]:
        hasher.update(part.numpy().tobytes())
    cache = os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache"
    path = Path(cache, "p2pnode", "pretrained", f"{hasher.hexdigest()[:32]}.safetensors")
    try:
        state = load(path.read_bytes())
        tensors.check(schema, state)
    except OSError, SafetensorError, tensors.ModelError:
        log.info("pretraining for %d steps", steps)
        optimizer = torch.optim.SGD(model.train().parameters(), lr=LEARNING_RATE, momentum=MOMENTUM)
        for indices in islice(
            Shuffled(len(samples), BATCH_SIZE, np.random.default_rng(seed)), steps
        ):
            inputs, targets, _ = samples.take(indices)
            optimizer.zero_grad()
            task.loss(model(inputs), targets).backward()  # type: ignore[no-untyped-call]
            optimizer.step()
        _write_cache(path, tensors.state_of(model))
    else:
        load_state(model, state)


def _write_cache(path: Path, state: dict[str, Tensor]) -> None:
    """Write the file atomically. A failure is only logged."""
    try:
        path.parent.mkdir(parents=True, exist_ok=True)
        with tempfile.NamedTemporaryFile(
            dir=path.parent, prefix=".", suffix=".part", delete=False
        ) as file:
            file.write(save({name: value.contiguous() for name, value in state.items()}))
        Path(file.name).replace(path)
    except OSError as error:
        log.warning("the pretrained model can't be cached: %s", error)
