"""An update has one signature, and each of its batches can be verified on its own."""

import random
from dataclasses import replace
from unittest.mock import Mock, create_autospec

import pytest

from p2pnode.network.limits import TransportLimits
from p2pnode.protocols.errors import RemoteError, Violation
from p2pnode.protocols.ledger.ledger import Ledger
from p2pnode.protocols.ledger.settings import SparseSettings, adapt_limits
from p2pnode.protocols.replication.messages import PATH_HASHES_MAX, BatchesKind, SignedBatches
from p2pnode.protocols.sparse.code import PAYLOAD_BYTES_MAX, SLICE, SparseCode, UpdateHeader
from p2pnode.protocols.wire.codec import decode, encode
from p2pnode.protocols.wire.entries import PATH_HASH_BYTES, SignedBatch
from p2pnode.protocols.wire.identity import Identity, verify
from p2pnode.protocols.wire.limits import EDGE, LAPTOP, Limits
from tests.support.fake_ledgers import sparse_entry
from tests.support.ledgers import ALICE, BOB, ME, SCOPE, decoded, fault, forged, identity

WIDE = SparseCode(37 * SLICE)
WIDE_LIMITS = adapt_limits(WIDE, LAPTOP)


def wide_update(author: Identity, level: int = 100, rounds: int = 1) -> tuple[SignedBatch, ...]:
    ledger = Ledger(author.peer, SCOPE, WIDE, WIDE_LIMITS)
    ledger.append_own(rounds * WIDE.slices * sparse_entry(WIDE, level))
    return ledger.sign(author, rounds * WIDE.slices, 1)


def test_update_of_many_slices_is_signed_and_verified_once(monkeypatch: pytest.MonkeyPatch) -> None:
    signing = create_autospec(Identity.sign, side_effect=Identity.sign)
    monkeypatch.setattr(Identity, "sign", signing)
    verifying = Mock(wraps=verify)
    chunks = list(wide_update(identity(2)))
    receiver = Ledger(ME, SCOPE, WIDE, WIDE_LIMITS, verify=verifying)
    random.Random(0).shuffle(chunks)
    for chunk in chunks:
        receiver.add(chunk, 0.0)
    assert receiver.counts() == {ALICE: 37}
    assert (signing.call_count, verifying.call_count) == (1, 1)


def test_batches_end_where_the_header_changes() -> None:
    author = Ledger(identity(2).peer, SCOPE, WIDE, WIDE_LIMITS)
    codes = b"".join(
        count * sparse_entry(WIDE, header=UpdateHeader(steps=steps))
        for count, steps in ((5, 1), (7, 2))
    )
    author.append_own(codes)
    batches = author.sign(identity(2), author.unpublished, SparseSettings.batch_entries)
    assert [batch.count for batch in batches] == [3, 2, 3, 3, 1]
    receiver = Ledger(ME, SCOPE, WIDE, WIDE_LIMITS)
    for chunk in batches:
        receiver.add(chunk, 0.0)
    assert receiver.digest == author.digest
    assert b"".join(entries.codes for entries in decoded(receiver.ranges_after({}))) == codes


def test_verified_signature_covers_only_the_chunks_of_its_update() -> None:
    first, second, third, *_ = wide_update(identity(2))
    foreign = wide_update(identity(2), level=101)[1]
    receiver = Ledger(ME, SCOPE, WIDE, WIDE_LIMITS)
    assert receiver.add(first, 0.0)
    for bad in (
        replace(second, path=b""),
        replace(second, path=third.path),
        replace(second, path=second.path[:-PATH_HASH_BYTES]),
        replace(second, path=second.path + bytes(PATH_HASH_BYTES)),
        replace(second, payload=foreign.payload),
        replace(third, first=1),
        replace(first, log=BOB),
        replace(foreign, signature=second.signature),
        forged(second),
    ):
        assert fault(receiver.add, bad, 0.0).code is Violation.BAD_SIGNATURE
    assert receiver.counts() == {ALICE: 1}
    assert receiver.add(second, 0.0)


@pytest.mark.parametrize("limits", [LAPTOP, EDGE], ids=["laptop", "edge"])
def test_maximal_chunk_fits_into_a_frame(limits: Limits) -> None:
    path = bytes(PATH_HASHES_MAX * PATH_HASH_BYTES)
    chunk = SignedBatch(ALICE, 0, 1, bytes(PAYLOAD_BYTES_MAX), bytes(64), path)
    alone = SignedBatches((chunk,), BatchesKind.PUSH)
    assert len(encode(alone)) <= TransportLimits().control_frame_bytes_max
    assert decode(encode(alone), limits) == alone
    with pytest.raises(RemoteError):
        decode(encode(SignedBatches((chunk, chunk), BatchesKind.PUSH)), limits)
