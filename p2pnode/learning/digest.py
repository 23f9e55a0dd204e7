"""Name a model by its weights."""

import hashlib

import torch

from p2pnode.protocols.encoding.streamed import pieces, sources_of
from p2pnode.protocols.encoding.tensors import Model

DIGEST_DIGITS = 16


def weights_digest(weights: Model) -> str:
    """Return a short digest that is equal for equal weights, whatever their device or order."""
    digest = hashlib.sha256()
    for _, source in sorted(sources_of(weights).items()):
        for piece in pieces(source):
            values = piece.detach().cpu()
            values = values.float() if values.is_floating_point() else values
            digest.update(values.contiguous().view(torch.uint8).numpy().data)
    return digest.hexdigest()[:DIGEST_DIGITS]
