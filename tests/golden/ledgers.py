"""What ledger messages carry as opaque bytes: entries, signatures, digests and checkpoints."""

import tempfile
from collections.abc import Iterator
from hashlib import sha256
from pathlib import Path

import numpy as np
import torch

from p2pnode.learning.files.sum_file import SumLayout, compatibility_digest, ledger_scope, write_sum
from p2pnode.protocols.encoding.tensors import schema_of
from p2pnode.protocols.ledger.ledger import Ledger
from p2pnode.protocols.sparse.code import SparseCode, UpdateHeader
from p2pnode.protocols.sparse.quantization import decode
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
    shape = (1, code.blocks, 1 + code.columns // 2)
    blocks = np.resize(np.arange(256, dtype=np.uint8), shape)
    blocks[:, :, 0] = code.levels - 1 - np.arange(code.blocks)
    header = UpdateHeader(
        samples=1000, steps=30, total_steps=900, gradient_scale=4.0, interval_s=2.5, stride=0.125
    )
    scaled = code.entries(header, blocks, [[Scale(start=300, shift=1), Scale(start=9000, shift=0)]])
    for name, entry in (("plain", code.entries(header, blocks)), ("scaled", scaled)):
        changes = decode(code, entry, torch.device("cpu")).numpy().astype("<i8").tobytes()
        yield f"{code.name} {name} payload\tSHA-256 {sha256(code.pack(entry)).hexdigest()}"
        yield f"{code.name} {name} changes\tSHA-256 {sha256(changes).hexdigest()}"

    yield f"header\t{header.pack().hex()}"
    for flag in ("votes", "is_corrected", "is_empty"):
        yield f"header {flag}\t{UpdateHeader(**{flag: True}).pack().hex()}"

    ledger = Ledger(KEY.peer, SCOPE, code, LAPTOP)
    ledger.append_own(scaled)
    ledger.sign(KEY, count=1, batch_entries=1)
    yield f"{code.name} scaled chain\t{ledger.logs[ledger.own_log].chain.hex()}"


def _scalar_entries() -> Iterator[str]:
    for code in ("log", "sign", "float32"):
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
