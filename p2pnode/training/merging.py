"""Merge peers' models from blob files.

The files are untrusted. Decoding checks shapes and types, and the merger checks values, before the
local model is changed.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Protocol

from torch import Tensor

from p2pnode.protocols.encoding.base import Encoding
from p2pnode.protocols.encoding.tensors import (
    Model,
)
from p2pnode.protocols.merging.merger import Merger, ModelHost
from p2pnode.protocols.wire.merkle import Digest
from p2pnode.training.blob_files import OfferedModel, map_blob
from p2pnode.training.messages import Merged, MergeInput

MergeInputs = Sequence[tuple[Digest, Path, float]]  # Each model's digest, file and weight.


def resolve_inputs(inputs: Sequence[MergeInput], blobs: Path) -> MergeInputs:
    """Return the paths and weights of the blobs that a merge names."""
    return [(item.digest, blobs / item.digest.hex(), item.weight) for item in inputs]


class HeartbeatModel(Mapping[str, Tensor]):
    """Sends a beat whenever a tensor is read, because aligning four models can take a minute."""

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


class FileHost(ModelHost, Protocol):
    """A `ModelHost` that offers its model as a file."""

    @property
    def offered(self) -> OfferedModel: ...


def merge_files(
    merger: Merger,
    host: FileHost,
    encoding: Encoding,
    own_weight: float,
    inputs: MergeInputs,
    beat: Callable[[], None],
    *,
    judged: bool,
) -> Merged:
    """Decode `inputs`, and merge the valid models into the host's with `Merger.merge`."""
    digests = []
    models = []
    faults = []
    for digest, path, weight in inputs:
        try:
            model = encoding.decode(merger.schema, map_blob(path))
        except FileNotFoundError:
            continue  # It was lost locally, so the peer is not at fault.
        except ValueError as error:  # Includes ModelError, and mmap's error for an empty file.
            faults.append((digest, str(error)))
        else:
            digests.append(digest)
            models.append((weight, HeartbeatModel(model, beat)))

    result = merger.merge(host, own_weight, models, validate=judged)
    faults += [(digests[index], reason) for index, reason in result.faults.items()]
    offered = host.offered
    write_error = ""
    if result.write_error:
        write_error = (
            f"the merged model can't be written to {offered.directory}: {result.write_error}"
        )
    return Merged(
        digest=offered.tree.digest,
        size=offered.size,
        kept=result.kept,
        used=tuple(digests[index] for index in result.used),
        faults=tuple(faults),
        loss=math.nan if write_error else result.loss,
        harmful=tuple(digests[index] for index in result.harmful),
        distances=tuple(zip(digests, result.distances, strict=True)),
        leaves=offered.tree.levels[0],
        write_error=write_error,
    )
