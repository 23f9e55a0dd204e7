"""Recompute a node's sum from scratch, as a reference for the sum that its learner keeps."""

from __future__ import annotations

from collections.abc import Sequence

from p2pnode.learning.windowed_model import WindowedModel
from p2pnode.protocols.sparse.decoding import decode
from p2pnode.protocols.sparse.selection import ENTRIES_AT_ONCE
from p2pnode.protocols.spsa.model import SpsaModel
from p2pnode.protocols.wire.entries import EntryRange


def digest_of(model: SpsaModel | WindowedModel, spans: Sequence[EntryRange]) -> bytes:
    """Return the digest that `model` would have with exactly these entries in its sum."""
    if isinstance(model, SpsaModel):
        return _scalars_digest(model, spans)
    return _sparse_digest(model, spans)


def _scalars_digest(model: SpsaModel, spans: Sequence[EntryRange]) -> bytes:
    fresh = SpsaModel(model.model, model.config, model.swarm, model.log)
    fresh.add(*spans)
    return fresh.digest


def _sparse_digest(model: WindowedModel, spans: Sequence[EntryRange]) -> bytes:
    fresh = WindowedModel(model.base, model.shapes, model.log)
    sums = fresh.sums  # `fresh.add` would also move a local model, which takes far longer.
    length = ENTRIES_AT_ONCE * model.width
    for span in spans:
        for start in range(0, len(span.codes), length):
            codes = span.codes[start : start + length]
            first = span.first + start // model.width
            indices, values = decode(model.code, codes, first, model.device)
            sums.reserve(model.code.change_max(ENTRIES_AT_ONCE) << model.code.largest_shift(codes))
            sums.values.index_add_(0, indices, values.to(sums.values.dtype))
    return fresh.digest
