"""The encoding of sparse updates is canonical and portable, and rejects anything else."""

from __future__ import annotations

from hashlib import sha256

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from p2pnode.protocols.ledger.messages import BATCH_OVERHEAD_BYTES, ENTRY_BYTES_MAX
from p2pnode.protocols.ledger.settings import entry_code
from p2pnode.protocols.sparse.code import BLOCK, LEVELS, SLICE, SparseCode
from p2pnode.protocols.wire.limits import LAPTOP
from p2pnode.training.entry_ranges import PART_BYTES_MAX

SIZES = [1, 17, 4096, 4097, 9_999, 10_000, 25_450, SLICE, SLICE + 1, 1_775_234]
# Digest of the entry that `drawn` returns for 25,450 parameters and seed 0. Machines that disagree
# on it end up with different models.
GOLDEN = "154bc1bcaf1ab8c76cd80684e3476ed0ae7aeac4ac28e0af4be66852da5d6d12"


def drawn(code: SparseCode, seed: int) -> bytes:
    """Return a random entry."""
    rng = np.random.default_rng(seed)
    lengths = [min(code.block, code.length - first) for first in range(0, code.length, code.block)]
    places = np.array([np.sort(rng.choice(length, code.kept, replace=False)) for length in lengths])
    low = rng.integers(0, code.levels, code.blocks)
    return code.entry(
        places,
        low,
        rng.integers(low, code.levels),
        rng.integers(0, 2, places.shape),
        rng.integers(0, 2, places.shape),
    )


@pytest.mark.parametrize("parameters", SIZES)
def test_entries_round_trip(parameters: int) -> None:
    code = SparseCode(parameters)
    assert entry_code(code.name) == code or entry_code(code.name).entry_bytes == code.entry_bytes
    for seed in range(5):
        entry = drawn(code, seed)
        payload = code.pack(entry)
        assert len(entry) == code.entry_bytes
        assert len(payload) <= code.payload_bytes_max <= ENTRY_BYTES_MAX
        assert code.unpack(payload, 1) == entry


def test_entry_size_fits_a_proof_in_one_frame() -> None:
    code = SparseCode(SLICE)
    assert LAPTOP.frame_bytes_max > 2 * (ENTRY_BYTES_MAX + BATCH_OVERHEAD_BYTES), (
        "a proof of equivocation holds two entries"
    )
    assert 8 * len(code.pack(drawn(code, 0))) / SLICE < 0.153


def test_encoding_matches_golden_bytes() -> None:
    code = SparseCode(25_450)
    entry = drawn(code, 0)
    places, values = code.integers(entry, 0)
    whole = (
        entry
        + code.pack(entry)
        + places.astype("<i8").tobytes()
        + values.astype("<i4").tobytes()
        + LEVELS.astype("<i8").tobytes()
    )
    assert sha256(whole).hexdigest() == GOLDEN


@pytest.mark.parametrize("parameters", [17, SLICE + 1, 3 * SLICE])
def test_consecutive_entries_cover_all_parameters(parameters: int) -> None:
    code = SparseCode(parameters)
    covered = np.zeros(parameters, bool)
    for step in range(code.slices):
        first, last = code.slice_of(step)
        assert last - first == code.length
        covered[first:last] = True
    assert covered.all()
    assert code.slice_of(code.slices) == code.slice_of(0)
    assert code.block <= BLOCK


@settings(max_examples=40, deadline=None)
@given(st.data())
def test_arbitrary_payload_is_canonical_or_rejected(data: st.DataObject) -> None:
    code = SparseCode(9_000)
    payload = bytearray(code.pack(drawn(code, 1)))
    for _ in range(data.draw(st.integers(1, 3))):
        payload[data.draw(st.integers(0, len(payload) - 1))] = data.draw(st.integers(0, 255))
    cut = (
        bytes(payload[: data.draw(st.integers(0, len(payload)))])
        if data.draw(st.booleans())
        else bytes(payload)
    )
    try:
        entry = code.unpack(cut, 1)
    except ValueError:
        return
    assert code.pack(entry) == cut, "the encoding is canonical"
    places, _ = code.integers(entry)
    assert 0 <= places.min() <= places.max() < 9_000


def test_rejects_malformed_entries_and_code_names() -> None:
    code = SparseCode(9_000)
    payload = code.pack(drawn(code, 1))
    wrong = {
        "aren't 2 entries": (payload, 2),
        "aren't 1 entries": (payload + bytes(100), 1),
        "more than an entry may change": (bytes([0, code.levels]) + payload[2:], 1),
        "levels that aren't any": (b"\x01\x00" + payload[2:], 1),
        "fewer places": (payload[:6] + b"\xff" * (len(payload) - 6), 1),
        "belong to nothing": (payload + b"\x00", 1),
    }
    for why, (data, count) in wrong.items():
        with pytest.raises(ValueError, match=why):
            code.unpack(data, count)
    for name in ("sparse-", "sparse-0", "sparse-x", "sparse--1"):
        with pytest.raises(ValueError, match="no code"):
            entry_code(name)


def test_maximum_change_shrinks_with_model_size() -> None:
    most = [
        SparseCode(parameters).value_max * 2.0**-24
        for parameters in (100, 4_810, 207_178, 993_760, 25_000_000)
    ]
    assert most == pytest.approx([1.09, 0.27, 0.081, 0.054, 0.017], rel=0.05)


@pytest.mark.parametrize(
    "parameters", [*SIZES, 16_384, 110_592, 2_400_000, 1 << 22, (1 << 22) + 1, 12_345_678, 1 << 25]
)
def test_dense_entries_stay_within_the_sparse_limits(
    parameters: int,
) -> None:
    dense = SparseCode(parameters, adapter=True)
    sparse = SparseCode(parameters)
    entry = drawn(dense, 0)
    assert SparseCode.named(dense.name).unpack(dense.pack(entry), 1) == entry
    assert dense.name != sparse.name
    assert dense.payload_bytes_max <= ENTRY_BYTES_MAX
    assert dense.entry_bytes <= SparseCode(SLICE).entry_bytes <= PART_BYTES_MAX
    # Levels are rounded.
    assert dense.values * dense.value_max <= 1.0001 * sparse.values * sparse.value_max
    assert dense.value_max <= sparse.value_max


def test_large_adapters_and_bounded_swarms_use_sparser_entries() -> None:
    names = [
        SparseCode(parameters, adapter=True).name
        for parameters in (110_592, 4_000_000, 5_000_000, 40_000_000)
    ]
    assert names == [
        "sparse-110592-1in4",
        "sparse-4000000-1in4",
        "sparse-5000000-1in8",
        "sparse-40000000",
    ]
    assert (
        vars(SparseCode(110_592, 2, adapter=True)).items()
        >= {"name": "sparse-110592-2", "kept": 64}.items()
    )
    for name in ("sparse-110592-1in8", "sparse-110592-2-1in4", "sparse-40000000-1in64"):
        with pytest.raises(ValueError, match="no code"):
            entry_code(name)
