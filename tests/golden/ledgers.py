"""What ledger messages carry as opaque bytes: entries, signatures, digests and checkpoints."""

from __future__ import annotations

import tempfile
from collections.abc import Iterator
from hashlib import sha256
from pathlib import Path

import numpy as np
import torch

from p2pnode.learning.files.sum_file import SumLayout, compatibility_digest, ledger_scope, write_sum
from p2pnode.protocols.encoding.tensors import schema_of
from p2pnode.protocols.ledger.ledger import Ledger
from p2pnode.protocols.sparse.code import COMPRESSION_RATIOS, SparseCode, UpdateHeader
from p2pnode.protocols.sparse.scales import Scale
from p2pnode.protocols.spsa.config import ScalarsConfig
from p2pnode.protocols.wire.entries import PrefixHash
from p2pnode.protocols.wire.limits import LAPTOP
from tests.golden import DIGEST, KEY, SCOPE

GRADIENTS = (0.0, 0.03125, -0.5, 1.25, -3.0)


def ledgers() -> Iterator[str]:
    yield from _sparse_entries()
    yield from _scalar_entries()

    config = ScalarsConfig(lr=0.125, epsilon=0.25, scale=2.0)
    ledger = Ledger(KEY.peer, SCOPE, config.rule, LAPTOP, start=3)
    ledger.append_own(b"".join(map(config.encode, GRADIENTS)))
    for batch in ledger.sign(KEY, count=len(GRADIENTS), batch_entries=2):
        yield f"batch {batch.first}\tsignature {batch.signature.hex()}, path {batch.path.hex()}"
    for log in ledger.logs.values():
        yield f"log\ttag {log.tag.hex()}, chain {log.chain.hex()}"
    yield f"ledger digest\t{ledger.digest.hex()}"
    yield from _checkpoints(config, ledger.vector_at(ledger.counts()))


def _sparse_entries() -> Iterator[str]:
    code = SparseCode(parameters=25_450)
    blocks = np.arange(code.blocks)
    for ratio in COMPRESSION_RATIOS:
        header = UpdateHeader(
            compression_ratio=ratio,
            samples=1000,
            steps=30,
            stride=0.125,
            votes=True,
            requested_compression_ratio=16,
        )
        ranks = np.tile(np.arange(code.kept(ratio)), (code.blocks, 1))
        entry = code.entry(
            header,
            places=ranks * (ratio - 1) + ranks % 3,
            low=blocks,
            high=code.levels(ratio) - 1 - blocks,
            is_high=ranks % 2,
            is_negative=ranks // 3 % 2,
        )
        changes = np.concatenate(code.integers(entry, 1)).astype("<i8").tobytes()
        yield f"{code.name} {ratio} payload\tSHA-256 {sha256(code.pack(entry)).hexdigest()}"
        yield f"{code.name} {ratio} changes\tSHA-256 {sha256(changes).hexdigest()}"

    for flag in ("votes", "is_corrected", "is_empty"):
        flagged = UpdateHeader(compression_ratio=16, **{flag: True})
        yield f"header {flag}\t{flagged.pack().hex()}"

    scaled = code.with_scales(entry, [[Scale(start=300, shift=1), Scale(start=9000, shift=0)]])
    yield f"{code.name} scaled payload\t{code.pack(scaled).hex()}"
    ledger = Ledger(KEY.peer, SCOPE, code, LAPTOP)
    ledger.append_own(scaled)
    ledger.sign(KEY, count=1, batch_entries=1)
    yield f"{code.name} scaled chain\t{ledger.logs[ledger.own_log].chain.hex()}"


def _scalar_entries() -> Iterator[str]:
    for code in ("log", "linear", "sign", "float32"):
        config = ScalarsConfig(lr=0.125, epsilon=0.25, scale=2.0, code=code)
        entries = b"".join(map(config.encode, GRADIENTS))
        weights = config.weights(entries).tolist()
        yield f"scalars {code} constant\t{config.rule.pack(entries).hex()} {weights}"
        yield f"scalars {code} constant digest\t{config.digest.hex()}"


def _checkpoints(config: ScalarsConfig, vector: tuple[PrefixHash, ...]) -> Iterator[str]:
    schema = schema_of(torch.nn.Linear(2, 1, bias=False))
    compatibility = compatibility_digest(schema, config.digest, ["weight"], DIGEST)
    yield f"compatibility\t{compatibility.hex()}"
    layout = SumLayout({"weight": (1, 2)}, ledger_scope(bytes(16), compatibility))
    with tempfile.TemporaryDirectory() as directory:
        path = Path(directory) / "checkpoint"
        for values in (torch.tensor([1, -2], dtype=torch.int32), torch.tensor([1 << 40, -2])):
            write_sum(path, layout, vector, values)
            yield f"checkpoint {values.dtype}\t{path.read_bytes()!r}"
