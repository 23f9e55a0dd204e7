"""Store a temporary copy of a model, such as the local weights inside `Swarm.shared`.

A large model goes into an anonymous file, which disappears with its last user. The file is
never synced, so it usually stays in the page cache, which the kernel can reclaim.
"""

import logging
import os
import tempfile
from collections.abc import Mapping
from pathlib import Path

from torch import Tensor

from p2pnode.learning.files.tensor_reader import TensorReader
from p2pnode.protocols.encoding.streamed import (
    Source,
    StreamedModel,
    copy_to_cpu,
    pieces,
    sources_of,
)
from p2pnode.protocols.encoding.tensors import Model, State, raw_bytes
from p2pnode.storage import durable

IN_MEMORY_BYTES_MAX = 32 << 20  # A tenth of what importing torch takes.

log = logging.getLogger(__name__)


def stash(model: Mapping[str, Source], directory: Path | None) -> Model:
    """Return a copy of `model`. It is in memory if it is small, or without room in `directory`."""
    sources = sources_of(model)
    size = sum(source.numel() * source.dtype.itemsize for source in sources.values())
    if directory is not None and size > IN_MEMORY_BYTES_MAX:
        try:
            return _copy_to_file(sources, directory)
        except OSError as error:
            log.warning("keeping a copy of the model in memory, not in %s: %s", directory, error)
    return _copy_to_memory(sources)


def _copy_to_memory(sources: Mapping[str, Source]) -> State:
    copies = State()
    for name, source in sources.items():
        if isinstance(source, Tensor):
            copies[name] = source.detach().clone()
        else:
            copies |= copy_to_cpu({name: source})
    return copies


def _copy_to_file(sources: Mapping[str, Source], directory: Path) -> StreamedModel:
    with tempfile.TemporaryFile(dir=directory) as file:
        reader = TensorReader(os.dup(file.fileno()))
    copies = {}
    offset = 0
    for name, source in sources.items():
        copies[name] = reader.tensor(offset, tuple(source.shape), source.dtype)
        for piece in pieces(source):
            durable.put(reader.fd, raw_bytes(piece), offset)
            offset += piece.nbytes
    return StreamedModel(copies)
