"""The ledger's limits follow the size of the model."""

import pytest

from p2pnode.protocols.ledger.settings import adapt_limits
from p2pnode.protocols.sparse.code import SparseCode
from p2pnode.protocols.wire.limits import LAPTOP

SLOW_HASH_BYTES_PER_S = 300e6  # SHA-256 on a CPU without SHA extensions.


@pytest.mark.parametrize("parameters", [1000, 82_000_000, 1_000_000_000])
def test_hashing_the_sum_takes_a_small_share_of_the_time(parameters: int) -> None:
    limits = adapt_limits(SparseCode(parameters), LAPTOP)
    hash_s = 4 * parameters / SLOW_HASH_BYTES_PER_S
    assert limits.fingerprint_s >= LAPTOP.fingerprint_s
    assert hash_s < 0.02 * limits.fingerprint_s
