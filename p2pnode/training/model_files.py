"""Model files: blobs for peers and theirs to be merged, models for people, and checkpoints of a
whole learner.

Owns how these files are written and read, and the check whether a file is a peer's model. Its input
comes from strangers: shapes, types and values are checked by `p2pnode.protocols.encoding.tensors`
and the merge rule before anything is touched. Must never leave half a file under a name that is
read, hold a model a second time to write it, or load anything that could run code: safetensors,
JSON and plain buffers only.

A checkpoint has tensors `model.<name>`, `optimizer.<number>`, `rng.<name>`, and, where they exist,
`alone.…`, `alone_optimizer.…`, `merged.…`. Its metadata hold the caller's texts and, under `state`,
as JSON, everything that isn't a tensor. State that can't be written so (an optimizer that keeps
objects of its own) is reported, and begins again after a restart.

A training process begins at the model that an earlier one handed over, at a checkpoint, or
untrained (`load`). Shapes and dtypes are compared before a value is touched, and a blob's bytes
with its digest.
"""

from __future__ import annotations

import json
import math
import mmap
import random
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from itertools import starmap
from pathlib import Path
from typing import Any, Protocol, cast

import numpy as np
import torch
from safetensors import SafetensorError, safe_open
from torch import Tensor, nn

from p2pnode.errors import ConfigError, DiskError
from p2pnode.protocols.encoding.base import Encoding
from p2pnode.protocols.encoding.tensors import (
    Buffer,
    Model,
    ModelError,
    Schema,
    State,
    check,
    named_tensors,
    parameters_of,
    raw_bytes,
    state_of,
)
from p2pnode.protocols.merging.merger import Kept, Merger, ModelHost
from p2pnode.protocols.wire.merkle import Digest, Tree
from p2pnode.storage.directory import ADAPTER_FILE, INITIAL_WEIGHTS_FILE
from p2pnode.storage.durable import write_whole
from p2pnode.storage.safetensors import Entry, write_tensors
from p2pnode.training.messages import Input, Merged, TrainerSettings


def save_model(model: nn.Module, path: Path, metadata: dict[str, str]) -> None:
    """Write `model` as safetensors: durable at `path`, or nothing changed. Raises ConfigError.

    Frozen parameters aren't written: the task has them.
    """
    frozen = {name for name, value in parameters_of(model).items() if not value.requires_grad}
    state = {name: value for name, value in named_tensors(model) if name not in frozen}
    write_model(state, path, metadata | partial(model, state))


def write_model(state: Mapping[str, Tensor], path: Path, metadata: dict[str, str]) -> None:
    """Write tensors as safetensors: durable at `path`, or nothing changed. Raises ConfigError."""
    try:
        write_tensors(path, starmap(_entry, state.items()), metadata)
    except OSError as error:
        raise ConfigError(
            f"the model can't be written to {path}: {error}; give a path that can be written."
        ) from None


def partial(model: nn.Module, names: Collection[str]) -> dict[str, str]:
    """Return the metadata of a file that lacks some of `model`'s tensors: `load_state_dict` can't
    be strict then.
    """
    return {"partial": "yes"} if any(name not in names for name, _ in named_tensors(model)) else {}


def write_blob(directory: Path, pieces: Iterable[Buffer]) -> Tree:
    """Write a blob into `directory` under its digest, and return its Merkle tree. Raises OSError.

    Not synced: it need only outlive this process. Its hashes are computed from a mapping of the
    file, so a model is never held in memory a second time.
    """
    # One writer a directory; a file left by a killed writer is overwritten.
    temporary = directory / ".trainer.tmp"
    try:
        with temporary.open("wb") as file:
            file.writelines(pieces)
        tree = Tree.of(map_blob(temporary))
        temporary.replace(directory / tree.digest.hex())
    except OSError:
        with suppress(OSError):
            temporary.unlink(missing_ok=True)  # half a model takes up room on a full disk
        raise
    return tree


def map_blob(path: Path) -> memoryview:
    """Map a blob's bytes, which are read on access.

    The mapping is private: no change reaches the file.

    Raises OSError when there is no file, ValueError when it is empty.
    """
    with path.open("rb") as file:
        return memoryview(mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_COPY))


Inputs = Sequence[tuple[Digest, Path, float]]  # each a file and its weight


def files_of(inputs: Sequence[Input], blobs: Path) -> Inputs:
    """Return the paths and weights of the blobs that a merge names."""
    return [(one.digest, blobs / one.digest.hex(), one.weight) for one in inputs]


class HeartbeatModel(Mapping[str, Tensor]):
    """Model of a peer that sends a beat whenever a tensor is read: matching the units of four
    models may take a minute.
    """

    def __init__(self, model: Model, beat: Callable[[], None]) -> None:
        self._model = model
        self._beat = beat

    def __getitem__(self, name: str) -> Tensor:
        self._beat()
        return self._model[name]

    def __iter__(self) -> Iterator[str]:
        return iter(self._model)

    def __len__(self) -> int:
        return len(self._model)


class OfferedModel:
    """Model that peers get: a blob in `blobs`, replaced as a whole.

    `known`: the blob that has this model already, if any.
    """

    def __init__(
        self,
        schema: Schema,
        encoding: Encoding,
        blobs: Path,
        model: Model,
        known: Tree | None = None,
    ) -> None:
        """Write `model` unless `known` has it. Raises OSError."""
        self._schema = schema
        self._encoding = encoding
        self.directory = blobs
        self.write(model, known)

    def write(self, model: Model, known: Tree | None = None) -> None:
        """Replace the offered model by `model`. Raises OSError; then the earlier one stays."""
        tree = known or write_blob(self.directory, self._encoding.encode(self._schema, model))
        path = self.directory / tree.digest.hex()
        self.tree = tree
        self._path = path
        self.size = path.stat().st_size

    def reader(self) -> Kept:
        """Return a function that decodes the present model.

        It works after the file is gone: the mapping stays.
        """
        blob = map_blob(self._path)
        return lambda: self._encoding.decode(self._schema, blob)


class FileHost(ModelHost, Protocol):
    """Model host that offers its model as a file."""

    @property
    def offered(self) -> OfferedModel: ...


def merge_files(
    merger: Merger,
    host: FileHost,
    encoding: Encoding,
    own_weight: float,
    inputs: Inputs,
    beat: Callable[[], None],
    *,
    judged: bool,
) -> Merged:
    """Merge the valid models of `inputs` into the host's model, as `Merger.merge` does.

    No input is changed.
    """
    digests = []
    models = []
    faults = []
    for digest, path, weight in inputs:
        try:
            models.append(
                (weight, HeartbeatModel(encoding.decode(merger.schema, map_blob(path)), beat))
            )
            digests.append(digest)
        except FileNotFoundError:
            continue  # lost on our side, no peer's fault
        except ValueError as error:  # ModelError is one; so is mmap's error for an empty file
            faults.append((digest, str(error)))
    found = merger.merge(host, own_weight, models, judged=judged)
    faults += [(digests[index], reason) for index, reason in found.faults.items()]
    used, harmful = (
        tuple(digests[index] for index in some) for some in (found.used, found.harmful)
    )
    write_error = (
        found.write_error
        and f"the merged model can't be written to {host.offered.directory}: {found.write_error}"
    )
    return Merged(
        *(host.offered.tree.digest, host.offered.size, found.kept, used, tuple(faults)),
        loss=math.nan if write_error else found.loss,
        harmful=harmful,
        distances=tuple(zip(digests, found.distances, strict=True)),
        leaves=host.offered.tree.levels[0],
        write_error=write_error,
    )


# --- checkpoints ----------------------------------------------------------------------------------

FORM = "p2pnode checkpoint 1"
NESTING_MAX = 16  # of an optimizer's state; torch's own have four levels

Tensors = dict[str, Tensor]
Json = Any  # JSON: None, bool, int, float, str, or a list whose first item names its type

_DTYPES = {
    torch.float64: "F64",
    torch.float32: "F32",
    torch.float16: "F16",
    torch.bfloat16: "BF16",
    torch.int64: "I64",
    torch.int32: "I32",
    torch.int16: "I16",
    torch.int8: "I8",
    torch.uint64: "U64",
    torch.uint32: "U32",
    torch.uint16: "U16",
    torch.uint8: "U8",
    torch.bool: "BOOL",
    torch.complex64: "C64",
}


class UnwritableError(Exception):
    """Error for a value that is neither a plain tensor nor plain data; the text names it."""


# --- values as JSON, tensors aside ----------------------------------------------------------------


def packed(value: Any, name: str, tensors: Tensors, depth: int = 0) -> Json:
    """Return `value` as JSON; each tensor in it goes into `tensors` under `name` and a number.

    Raises UnwritableError.
    """
    if depth > NESTING_MAX:
        raise UnwritableError(f"it is nested more than {NESTING_MAX} deep")
    match value:
        # Older safetensors have no such dtype.
        case Tensor() if value.is_complex() and value.layout == torch.strided:
            return ["complex", packed(torch.view_as_real(value.detach()), name, tensors, depth + 1)]
        case None | bool() | int() | float() | str() if type(value) in (
            type(None),
            bool,
            int,
            float,
            str,
        ):
            return value
        case Tensor() if (
            type(value) in (Tensor, torch.nn.Parameter)
            and value.layout == torch.strided
            and value.dtype in _DTYPES
        ):
            place = f"{name}.{len(tensors)}"
            tensors[place] = value.detach()
            return ["tensor", place]
        case list() | tuple() if type(value) in (list, tuple):
            return [
                type(value).__name__,
                *(packed(item, name, tensors, depth + 1) for item in value),
            ]
        case dict():  # a defaultdict too
            pairs = [
                [packed(part, name, tensors, depth + 1) for part in pair] for pair in value.items()
            ]
            return ["dict", *pairs]
    raise UnwritableError(f"it holds a {type(value).__name__}")


def unpacked(tree: Json, tensor: Callable[[str], Tensor]) -> Any:
    """Return the value that `packed` turned into `tree`.

    `tensor` returns a tensor by name. Raises ValueError for other JSON.
    """
    match tree:
        case None | bool() | int() | float() | str():
            return tree
        case ["tensor", str() as place]:
            return tensor(place)
        case ["complex", parts]:
            return torch.view_as_complex(unpacked(parts, tensor))
        case ["list", *items]:
            return [unpacked(item, tensor) for item in items]
        case ["tuple", *items]:
            return tuple(unpacked(item, tensor) for item in items)
        case ["dict", *pairs]:
            return {unpacked(key, tensor): unpacked(value, tensor) for key, value in pairs}
    raise ValueError(f"unknown value {str(tree)[:40]!r}")


# --- writing --------------------------------------------------------------------------------------


def write_checkpoint(
    path: Path,
    tensors: Mapping[str, Tensor],
    state: Mapping[str, Json],
    metadata: Mapping[str, str],
    beat: Callable[[], None],
) -> tuple[bytes, int]:
    """Write a checkpoint: durable at `path`, or nothing changed.

    Return SHA-256 and size of the file. Raises DiskError.

    Tensors are written from where they lie. A tensor on a device, or one that isn't contiguous, is
    copied while it is written.
    """
    texts = {**metadata, "form": FORM, "state": json.dumps(state, separators=(",", ":"))}
    try:
        return write_tensors(path, starmap(_entry, tensors.items()), texts, beat)
    except OSError as error:
        raise DiskError(
            f"the checkpoint can't be written to {path.parent}: {error}; make room there."
        ) from None


def _entry(name: str, value: Tensor) -> Entry:
    return Entry(name, _DTYPES[value.dtype], tuple(value.shape), lambda: raw_bytes(value))


# --- reading --------------------------------------------------------------------------------------


class CheckpointFile:
    """Opened checkpoint.

    `steps`: local steps of the model in it; `state`: everything that isn't a tensor.

    Raises ConfigError, one sentence, when it can't be read. Nothing is loaded before a call of
    `tensor`.
    """

    def __init__(self, path: Path) -> None:
        self.path = path
        try:
            self._file = cast(Any, safe_open(path, framework="pt"))
            metadata = self._file.metadata() or {}
            self.names: frozenset[str] = frozenset(self._file.keys())
            if metadata.get("form") != FORM:
                raise ValueError("it is no checkpoint")
            self.schema = metadata.get("schema", "")
            self.steps = int(metadata.get("steps", 0))
            self.state: dict[str, Json] = json.loads(metadata["state"])
            if self.steps < 0 or not isinstance(self.state, dict):
                raise ValueError("its metadata make no sense")
        except (OSError, SafetensorError, ValueError, KeyError) as error:
            raise self.unreadable(error) from None

    def unreadable(self, why: object) -> ConfigError:
        """Return the error for people."""
        return ConfigError(
            f"the saved model {self.path} can't be read: {why}; move it away to start again."
        )

    def tensor(self, name: str) -> Tensor:
        """Return a copy of a tensor, in host memory: nothing keeps the file open afterwards.

        Raises ConfigError.
        """
        try:
            value: Tensor = self._file.get_tensor(name)
        except (OSError, SafetensorError, RuntimeError) as error:
            raise self.unreadable(error) from None
        return value.clone()

    def fits(self, schema: Schema, prefix: str) -> bool:
        """Return True if the file has a model of that schema under `prefix`. Reads no element."""
        if self.schema != schema.digest.hex():
            return False
        for spec in schema.tensors:
            name = f"{prefix}.{spec.name}"
            if name not in self.names:
                return False
            part = self._file.get_slice(name)
            if (tuple(part.get_shape()), part.get_dtype()) != (spec.shape, _DTYPES[spec.dtype]):
                return False
        return True

    def into(self, live: Mapping[str, Tensor], prefix: str) -> None:
        """Copy a model that `fits` into the tensors `live`, one by one.

        Tensors that the file lacks stay. Raises ConfigError.
        """
        for name, value in live.items():
            if f"{prefix}.{name}" in self.names:
                value.copy_(self.tensor(f"{prefix}.{name}"))


# --- generators -----------------------------------------------------------------------------------


def generators(device: torch.device, shard: np.random.Generator, tensors: Tensors) -> Json:
    """Return the state of every generator that a task may draw from: torch's, numpy's, Python's and
    the shard's.
    """
    tensors["rng.torch"] = torch.get_rng_state()
    if device.type == "cuda":
        tensors["rng.cuda"] = torch.cuda.get_rng_state(device)
    kind, keys, at, has_gauss, gauss = np.random.get_state(legacy=True)
    version, words, next_gauss = random.getstate()
    tensors["rng.numpy"] = torch.from_numpy(np.asarray(keys, np.uint32))
    tensors["rng.python"] = torch.tensor(words, dtype=torch.int64)
    return {
        "numpy": [str(kind), int(at), int(has_gauss), float(gauss)],
        "python": [version, next_gauss],
        "shard": dict(shard.bit_generator.state),
    }


def put_back_generators(
    file: CheckpointFile, tree: Json, device: torch.device, shard: np.random.Generator
) -> None:
    """Restore the state of all generators. Raises ConfigError when `tree` has none."""
    try:
        kind, at, has_gauss, gauss = tree["numpy"]
        version, next_gauss = tree["python"]
        words = tuple(file.tensor("rng.python").tolist())
        torch_state = file.tensor("rng.torch")
        numpy_state = file.tensor("rng.numpy").numpy()
        shard.bit_generator.state = tree["shard"]
        np.random.set_state((kind, numpy_state, at, has_gauss, gauss))
        random.setstate((version, words, next_gauss))
        torch.set_rng_state(torch_state)
        if device.type == "cuda" and "rng.cuda" in file.names:
            torch.cuda.set_rng_state(file.tensor("rng.cuda"), device)
    except (KeyError, TypeError, ValueError, RuntimeError) as error:
        raise file.unreadable(f"a generator's state is damaged ({error})") from None


def read_first(path: Path, schema: Schema) -> State | None:
    """Return the initial weights in a file, which may be a peer's; None unless they are a valid
    model of `schema`.
    """
    with suppress(ConfigError, ModelError):
        if (file := CheckpointFile(path)).fits(schema, "model"):
            state = {spec.name: file.tensor(f"model.{spec.name}") for spec in schema.tensors}
            check(schema, state)
            return state
    return None


def write_first(directory: Path, model: nn.Module, schema: Schema, state: State) -> None:
    """Write the weights that this node begins with, unless they are there, and the config of a PEFT
    adapter.

    Raises DiskError.

    Equal weights give equal bytes, so a newcomer that has them fetches nothing.
    """
    config = next(iter(getattr(model, "peft_config", {}).values()), None)
    adapter = (
        ""
        if config is None
        else json.dumps(config.to_dict(), indent=1, sort_keys=True, default=sorted)
    )
    kept = read_first(directory / INITIAL_WEIGHTS_FILE, schema)
    if kept is None or not all(
        torch.equal(value, state[name].cpu()) for name, value in kept.items()
    ):
        whole = {f"model.{name}": value for name, value in state.items()}
        write_checkpoint(
            directory / INITIAL_WEIGHTS_FILE,
            whole,
            {},
            {"schema": schema.digest.hex(), "adapter": adapter},
            lambda: None,
        )
    if adapter:
        with suppress(OSError):  # only `export` needs it
            write_whole(directory / ADAPTER_FILE, adapter.encode())


# Protocols in which all nodes start from one model, and the ledger has the rest.
FROM_ONE_MODEL = ("scalars", "sparse")


def open_saved(
    settings: TrainerSettings, schema: Schema, warnings: list[str], *, needed: bool
) -> CheckpointFile | None:
    """Open the file to resume from.

    Raises ConfigError when it can't be used but is `needed`; else adds a warning.
    """
    if settings.resume is None:
        return None
    try:
        saved = CheckpointFile(settings.resume)
        if not saved.fits(schema, "model"):
            raise ConfigError(
                f"task '{settings.task}' has other layers than the saved model {saved.path}; name "
                "the task that it is from (--task), bring the layers back, or move the directory "
                f"{saved.path.parent} away to start again."
            )
    except ConfigError as error:
        if needed and settings.mode not in FROM_ONE_MODEL:
            raise
        warnings.append(str(error))
        return None
    return saved


def load_blob(
    model: nn.Module, schema: Schema, encoding: Encoding, at: tuple[Path, int] | None
) -> Tree | None:
    """Load the model that an earlier process handed over, if its file is there and undamaged;
    return the file's tree, or None.
    """
    if at is None or not at[0].is_file() or not at[0].stat().st_size:
        return None
    data = map_blob(at[0])
    tree = Tree.of(data)
    if tree.digest.hex() != at[0].name:
        return None
    load(model, encoding.decode(schema, data))
    return tree


def copied(model: nn.Module) -> State:
    """Copy all tensors of `model`."""
    return {name: value.clone() for name, value in state_of(model).items()}


def load(model: nn.Module, state: Model) -> None:
    """Copy `state` into the live tensors of `model`."""
    for name, live in state_of(model, state).items():
        live.copy_(state[name])
