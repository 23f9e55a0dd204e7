"""Recompute a node's sum from scratch, as a reference for the sum that its learner keeps."""

from collections.abc import Sequence
from copy import copy

from p2pnode.protocols.sparse.model import SparseModel
from p2pnode.protocols.sparse.quantization import decode
from p2pnode.protocols.spsa.model import SpsaModel
from p2pnode.protocols.spsa.sums import Sums
from p2pnode.protocols.wire.entries import EntryRange


def digest_of(model: SpsaModel | SparseModel, spans: Sequence[EntryRange]) -> bytes:
    """Return the digest that `model` would have with exactly these entries in its sum."""
    if isinstance(model, SpsaModel):
        return _scalars_digest(model, spans)
    return _sparse_digest(model, spans)


def _scalars_digest(model: SpsaModel, spans: Sequence[EntryRange]) -> bytes:
    fresh = SpsaModel(model.model, model.config, model.swarm, model.log)
    fresh.add(*spans)
    return fresh.digest


def _sparse_digest(model: SparseModel, spans: Sequence[EntryRange]) -> bytes:
    code = model.code
    fresh = copy(model)  # `fresh.add` would also move the local model.
    fresh.sums = Sums(code.parameters, model.device)
    for span in spans:
        entries = decode(code, span.codes, model.device).view(-1, code.length)
        for position, values in enumerate(entries, span.first):
            first, last = code.slice_of(position)
            fresh.sums.reserve(int(values.abs().max()))
            fresh.sums.values[first:last] += values[: last - first]
    return fresh.digest
