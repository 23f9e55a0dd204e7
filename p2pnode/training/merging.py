"""x"""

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

MergeInputs = Sequence[tuple[Digest, Path, float]]  # each a file and its weight


def resolve_inputs(inputs: Sequence[MergeInput], blobs: Path) -> MergeInputs:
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


class FileHost(ModelHost, Protocol):
    """Model host that offers its model as a file."""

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
    found = merger.merge(host, own_weight, models, validate=judged)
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
