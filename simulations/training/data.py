"""The data and the networks of simulated nodes, where a scenario puts others in the place of its
task's own.

Owns the form of the data: tensors where that changes nothing, else the task's Dataset itself. Keeps
tensors in memory once, however many nodes train together. A Dataset is read once, which lets nodes
train together; but a Dataset that augments, pads, or has unreadable samples stays as it is. Must
never change the task's data.
"""

from __future__ import annotations

import logging
import math
import os
import tempfile
from collections.abc import Callable, Mapping, Sequence
from hashlib import sha256
from itertools import islice, pairwise
from pathlib import Path
from typing import TYPE_CHECKING, Any, cast

import numpy as np
import torch
from safetensors import SafetensorError
from safetensors.torch import load, save
from torch import Tensor, nn
from torch.utils.data import Subset

from p2pnode.errors import ConfigError
from p2pnode.protocols.encoding import tensors
from p2pnode.protocols.encoding.plain import Plain
from p2pnode.simulations.training.optimizers import NotBatchable
from p2pnode.tasks.samples import SampleError, Samples, Shuffled, each_tensor, leaves
from p2pnode.tasks.task import Task

if TYPE_CHECKING:
    from p2pnode.tasks.task import Data


Pairs = tuple[Tensor, Tensor]  # inputs and targets

CPU = torch.device("cpu")
READ_TWICE = 64  # samples that show whether a Dataset gives the same each time


def select_samples(task: Task, field: str, choose: Callable[[int], Sequence[int]] = range) -> Data:
    """Return samples of a task's `train_data` or `test_data`.

    `choose` returns their indices, given the number of all.
    """
    data = getattr(task, field)
    samples = Samples.of(task, field, CPU)
    indices = choose(len(samples))
    if isinstance(data, tuple):
        return data if len(indices) == len(samples) else cast("Data", samples.take(indices)[:2])
    if task.collate is None:
        try:
            found = samples.take(indices)
            step = max(1, len(indices) // READ_TWICE)
            again = samples.take(indices[::step])
            if not samples.unreadable and _equal(
                each_tensor(found[:2], lambda value: value[::step]), again[:2]
            ):
                return found[0], found[1]
        except SampleError:
            pass  # the samples don't fit into one batch
    return Subset(data, indices)


def is_plain(data: Data) -> bool:
    """Return True if `data` is a tensor of inputs and one of targets."""
    return isinstance(data, tuple) and isinstance(data[0], Tensor) and isinstance(data[1], Tensor)


def require_tensors(data: Data, what: str) -> Pairs:
    """Return `data` as inputs and targets.

    `what`: the scenario's key that changes them. Raises ConfigError.
    """
    if not is_plain(data):
        raise ConfigError(
            f"{what} wants data that are a tensor of inputs and one of targets; leave it out for "
            "this task."
        )
    return cast("Pairs", data)


def consolidate(shards: Mapping[int, Data], device: torch.device = CPU) -> dict[int, Data]:
    """Return the shards; if all are tensors of one form, as parts of one pair of tensors on
    `device`.
    """
    try:
        plain = [require_tensors(one, "") for one in shards.values()]
        inputs, targets, first = concatenate_shards(plain)
    except (ConfigError, NotBatchable):
        return dict(shards)
    inputs = inputs.to(device)
    targets = targets.to(device)
    parts = (slice(at, at + len(pairs[0])) for at, pairs in zip(first, plain, strict=True))
    return {index: (inputs[part], targets[part]) for index, part in zip(shards, parts, strict=True)}


def concatenate_shards(data: Sequence[Pairs]) -> tuple[Tensor, Tensor, list[int]]:
    """Join all rows' samples in one pair of tensors, each distinct shard once.

    Returns it with each row's start. Raises Apart.
    """
    if len({(one.shape[1:], one.dtype, other.shape[1:], other.dtype) for one, other in data}) > 1:
        raise NotBatchable("its nodes have samples of different forms")
    places: dict[tuple[object, ...], int] = {}
    parts: list[Pairs] = []
    first: list[int] = []
    total = 0
    for pairs in data:
        shard = tuple((one.data_ptr(), one.shape, one.stride()) for one in pairs)
        if shard not in places:
            places[shard] = total
            parts.append(pairs)
            total += len(pairs[0])
        first.append(places[shard])
    return (
        concatenate([inputs for inputs, _ in parts]),
        concatenate([targets for _, targets in parts]),
        first,
    )


def concatenate(parts: Sequence[Tensor]) -> Tensor:
    """Join tensors: as a view where they lie one after the other in memory, as slices of a data set
    do.
    """
    whole = parts[0].untyped_storage().data_ptr()
    at = parts[0].data_ptr()
    for part in parts:
        if (
            part.untyped_storage().data_ptr() != whole
            or part.data_ptr() != at
            or not part.is_contiguous()
        ):
            return torch.cat(list(parts))
        at += part.nbytes
    return parts[0].as_strided((sum(map(len, parts)), *parts[0].shape[1:]), parts[0].stride())


def _equal(one: Any, other: Any) -> bool:
    """Return True if two batches have the same tensors."""
    pairs = zip(leaves(one), leaves(other), strict=True)
    return all(
        isinstance(a, Tensor) and isinstance(b, Tensor) and torch.equal(a, b) for a, b in pairs
    )


# --- networks -------------------------------------------------------------------------------------
# Networks and shifted images that a scenario may put in the place of its task's own, and memory for
# networks.
#
# Owns their shapes and how their weights are drawn. Must never look at labels, nor draw from any
# generator but torch's own, which the caller has seeded.
#
# A scenario that fine-tunes begins with a model that one machine trained on unshifted data
# (`pretrain`). It is kept in the user's cache, named by a digest of all its inputs.


# of SGD
RATE = 0.05
MOMENTUM = 0.9
BATCH = 64
SAMPLES_NAMED = 1000  # of the data, in the digest: no two data sets agree in so many
FORMAT = b"p2pnode pretrained 1"

log = logging.getLogger(__name__)


def pretrain(task: Task, model: nn.Module, steps: int, seed: int) -> None:
    """Train `model` on the task's data by SGD, or load an earlier run's result for the same
    arguments.
    """
    samples = Samples(task.train_data, CPU)
    schema = tensors.schema_of(model)
    recipe = f"{steps} {RATE!r} {BATCH} {seed} {MOMENTUM} {torch.__version__} {len(samples)} "
    hasher = sha256(FORMAT + schema.digest + recipe.encode())
    for piece in Plain().encode(schema, tensors.state_of(model)):
        hasher.update(piece)
    for part in samples.take(range(min(SAMPLES_NAMED, len(samples))))[:2]:
        hasher.update(part.numpy().tobytes())
    cache = os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache"
    path = Path(cache, "p2pnode", "pretrained", f"{hasher.hexdigest()[:32]}.safetensors")
    try:
        state = load(path.read_bytes())
        tensors.check(schema, state)
    except (OSError, SafetensorError, tensors.ModelError):
        log.info("pretraining for %d steps", steps)
        optimizer = torch.optim.SGD(model.train().parameters(), RATE, MOMENTUM)
        for indices in islice(Shuffled(len(samples), BATCH, np.random.default_rng(seed)), steps):
            inputs, targets, _ = samples.take(indices)
            optimizer.zero_grad()
            task.loss(model(inputs), targets).backward()  # type: ignore[no-untyped-call]
            optimizer.step()
        _keep(path, tensors.state_of(model))
    else:
        copy_into(model, state)


def copy_into(model: nn.Module, state: tensors.Model) -> None:
    """Copy these values into the model's tensors of the same names."""
    for name, value in tensors.state_of(model, state).items():
        value.copy_(state[name])


def cloned(state: tensors.Model) -> tensors.State:
    """Return copies of these tensors."""
    return {name: value.clone() for name, value in state.items()}


def _keep(path: Path, state: dict[str, Tensor]) -> None:
    """Write a temporary file and rename it. A cache that can't be written costs only time."""
    try:
        path.parent.mkdir(parents=True, exist_ok=True)
        with tempfile.NamedTemporaryFile(
            dir=path.parent, prefix=".", suffix=".part", delete=False
        ) as file:
            file.write(save({name: value.contiguous() for name, value in state.items()}))
        Path(file.name).replace(path)
    except OSError as error:
        log.warning("the pretrained model can't be kept: %s", error)


Shift = Callable[[Tensor], Tensor]


class ParameterArena:
    """Memory for the parameters of `rows` models, side by side.

    A `Fleet` then needn't copy them, and they are never in memory twice.
    """

    def __init__(self, rows: int) -> None:
        self._rows = rows
        self._places = dict[str, Tensor]()

    def take_in(self, row: int, model: nn.Module) -> None:
        """Move the trained parameters of this model to their place.

        A model of other shapes stays where it is.
        """
        for name, value in model.named_parameters():
            if not value.requires_grad:
                continue  # a parameter that several models share
            if name not in self._places:
                self._places[name] = value.detach().new_empty(self._rows, *value.shape)
            place = self._places[name][row]
            if place.shape == value.shape:
                place.copy_(value.detach())
                value.data = place


def multilayer_perceptron(inputs: int, hidden: Sequence[int], outputs: int) -> nn.Sequential:
    """Make linear layers with ReLU between, Xavier-uniform weights and zero biases, as in the
    variance paper's experiments.
    """
    widths = [inputs, *hidden, outputs]
    layers: list[nn.Module] = [nn.Flatten()]
    for fan_in, fan_out in pairwise(widths):
        linear = nn.Linear(fan_in, fan_out)
        nn.init.xavier_uniform_(linear.weight)
        nn.init.zeros_(linear.bias)
        layers += [linear, nn.ReLU()]
    return nn.Sequential(*layers[:-1])


def convolutional(inputs: int, outputs: int) -> nn.Sequential:
    """Make two convolutions of stride 2 (8 channels of 5 x 5, 16 of 3 x 3) and a linear layer, for
    gray images.

    `inputs`: pixels of an image. 9,226 parameters for 28 x 28 pixels and ten classes, 2,026 for 8 x
    8. Raises ConfigError when the images aren't square.
    """
    side = _side(inputs)
    grid = (side + 3) // 4  # two strides of 2, each rounded up
    return nn.Sequential(
        nn.Flatten(),
        nn.Unflatten(1, (1, side, side)),
        nn.Conv2d(1, 8, 5, stride=2, padding=2),
        nn.ReLU(),
        nn.Conv2d(8, 16, 3, stride=2, padding=1),
        nn.ReLU(),
        nn.Flatten(),
        nn.Linear(16 * grid * grid, outputs),
    )


def shift_named(name: str, images: Tensor) -> Shift:
    """Return the shift called `name` for images like these (samples, ...), which give the value
    range.

    Raises ConfigError.
    """
    if name == "rotated":
        side = _side(images[0].numel())
        return lambda x: torch.rot90(x.reshape(len(x), side, side), 1, (1, 2)).reshape(x.shape)
    ends = float(images.min()) + float(images.max())  # inverted
    return lambda x: ends - x


def _side(pixels: int) -> int:
    side = math.isqrt(pixels)
    if side * side != pixels:
        raise ConfigError(f"an input of {pixels} values is no square image; take another task.")
    return side
